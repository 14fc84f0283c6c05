"""Codecs with the same wire format as recipes.ts and recipes.go."""

import base64
import hashlib
import hmac
import json
import re
from typing import Any, Optional

from boomerang_sdk import Codec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

# A job's 1,000 steps fit into its 8 MiB at this size.
INLINE_BYTES_MAX = 4096


def to_json(value: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def unwrap(value: Any, field: str) -> Optional[str]:
    """Returns the text of `{field: text}`, and None for any other value."""
    if isinstance(value, dict) and len(value) == 1 and isinstance(value.get(field), str):
        return value[field]
    return None


class ObjectStore:
    """Replaces a large value with `{"$s3": SHA-256}`. `s3` is a boto3 client."""

    def __init__(self, s3: Any, bucket: str) -> None:
        self.s3 = s3
        self.bucket = bucket

    def encode(self, value: Any) -> Any:
        data = to_json(value)
        # A value that looks like a reference is stored too, so that it is not taken for one.
        if len(data) <= INLINE_BYTES_MAX and unwrap(value, "$s3") is None:
            return value
        digest = hashlib.sha256(data).hexdigest()
        # Writing an existing object again postpones its expiry.
        self.s3.put_object(Bucket=self.bucket, Key=f"boomerang/{digest}", Body=data)
        return {"$s3": digest}

    def decode(self, value: Any) -> Any:
        digest = unwrap(value, "$s3")
        # Any producer can write a reference, so it must not be able to name other objects.
        if digest is None or not re.fullmatch("[0-9a-f]{64}", digest):
            return value
        data = self.s3.get_object(Bucket=self.bucket, Key=f"boomerang/{digest}")["Body"].read()
        if hashlib.sha256(data).hexdigest() != digest:
            raise ValueError(f"object {digest} does not match its hash")
        return json.loads(data)


class Encryption:
    """Replaces every value with `{"$aes": "KEY_ID:BASE64"}`. Each key is 32 random bytes."""

    def __init__(self, keys: dict[str, bytes], current: str) -> None:
        if current not in keys or any(len(key) != 32 for key in keys.values()):
            raise ValueError(f"keys must have 32 bytes each, and include {current!r}")
        self.keys = keys
        self.current = current

    def derive(self, key_id: str, purpose: bytes) -> bytes:
        if key_id not in self.keys:
            raise ValueError(f"unknown encryption key {key_id!r}")
        return hmac.digest(self.keys[key_id], purpose, "sha256")

    def encode(self, value: Any) -> Any:
        plain = to_json(value)
        # Equal values get equal nonces, so a repeated request matches the stored one.
        nonce = hmac.digest(self.derive(self.current, b"nonce"), plain, "sha256")[:12]
        sealed = AESGCM(self.derive(self.current, b"encrypt")).encrypt(nonce, plain, None)
        return {"$aes": f"{self.current}:{base64.b64encode(nonce + sealed).decode()}"}

    def decode(self, value: Any) -> Any:
        key_id, colon, text = (unwrap(value, "$aes") or "").rpartition(":")
        if not colon:
            return value
        data = base64.b64decode(text)
        cipher = AESGCM(self.derive(key_id, b"encrypt"))
        return json.loads(cipher.decrypt(data[:12], data[12:], None))


class Chain:
    """Encodes with `first` and then `second`. Put encryption first, so that it covers objects."""

    def __init__(self, first: Codec, second: Codec) -> None:
        self.first = first
        self.second = second

    def encode(self, value: Any) -> Any:
        return self.second.encode(self.first.encode(value))

    def decode(self, value: Any) -> Any:
        return self.first.decode(self.second.decode(value))
