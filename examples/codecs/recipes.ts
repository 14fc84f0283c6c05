// Codecs with the same wire format as recipes.py and recipes.go.
import { createCipheriv, createDecipheriv, createHash, createHmac } from "node:crypto";
import { GetObjectCommand, PutObjectCommand, type S3Client } from "@aws-sdk/client-s3";
import type { Codec } from "boomerang-sdk";

// A job's 1,000 steps fit into its 8 MiB at this size.
const INLINE_BYTES_MAX = 4096;

const sha256 = (data: Buffer) => createHash("sha256").update(data).digest("hex");
const hmac = (key: Buffer, data: Buffer | string) =>
  createHmac("sha256", key).update(data).digest();

/** Returns the text of `{ [field]: text }`, and undefined for any other value. */
function unwrap(value: unknown, field: string): string | undefined {
  const text = (value as Record<string, unknown> | null)?.[field];
  return typeof text === "string" && Object.keys(value as object).length === 1 ? text : undefined;
}

/** Replaces a large value with `{"$s3": SHA-256}`. */
export function objectStore(s3: S3Client, bucket: string): Codec {
  const locate = (digest: string) => ({ Bucket: bucket, Key: `boomerang/${digest}` });
  return {
    async encode(value) {
      const data = Buffer.from(JSON.stringify(value));
      // A value that looks like a reference is stored too, so that it is not taken for one.
      if (data.length <= INLINE_BYTES_MAX && unwrap(value, "$s3") === undefined) return value;
      const digest = sha256(data);
      // Writing an existing object again postpones its expiry.
      await s3.send(new PutObjectCommand({ ...locate(digest), Body: data }));
      return { $s3: digest };
    },
    async decode(value) {
      const digest = unwrap(value, "$s3");
      // Any producer can write a reference, so it must not be able to name other objects.
      if (digest === undefined || !/^[0-9a-f]{64}$/.test(digest)) return value;
      const { Body } = await s3.send(new GetObjectCommand(locate(digest)));
      const data = Buffer.from(await Body!.transformToByteArray());
      if (sha256(data) !== digest) throw new Error(`object ${digest} does not match its hash`);
      return JSON.parse(data.toString());
    },
  };
}

/** Replaces every value with `{"$aes": "KEY_ID:BASE64"}`. Each key is 32 random bytes. */
export function encryption(keys: Map<string, Buffer>, current: string): Codec {
  if (!keys.has(current) || [...keys.values()].some((key) => key.length !== 32)) {
    throw new Error(`keys must have 32 bytes each, and include "${current}"`);
  }
  function derive(keyId: string, purpose: string): Buffer {
    const key = keys.get(keyId);
    if (!key) throw new Error(`unknown encryption key "${keyId}"`);
    return hmac(key, purpose);
  }
  return {
    encode(value) {
      const plain = Buffer.from(JSON.stringify(value));
      // Equal values get equal nonces, so a repeated request matches the stored one.
      const nonce = hmac(derive(current, "nonce"), plain).subarray(0, 12);
      const cipher = createCipheriv("aes-256-gcm", derive(current, "encrypt"), nonce);
      const data = Buffer.concat([
        nonce,
        cipher.update(plain),
        cipher.final(),
        cipher.getAuthTag(),
      ]);
      return { $aes: `${current}:${data.toString("base64")}` };
    },
    decode(value) {
      const text = unwrap(value, "$aes") ?? "";
      const colon = text.lastIndexOf(":");
      if (colon < 0) return value;
      const key = derive(text.slice(0, colon), "encrypt");
      const data = Buffer.from(text.slice(colon + 1), "base64");
      const cipher = createDecipheriv("aes-256-gcm", key, data.subarray(0, 12), {
        authTagLength: 16,
      });
      cipher.setAuthTag(data.subarray(-16));
      const plain = Buffer.concat([cipher.update(data.subarray(12, -16)), cipher.final()]);
      return JSON.parse(plain.toString());
    },
  };
}

/** Encodes with `first` and then `second`. Put encryption first, so that it covers objects. */
export function chain(first: Codec, second: Codec): Codec {
  return {
    encode: async (value) => second.encode(await first.encode(value)),
    decode: async (value) => first.decode(await second.decode(value)),
  };
}
