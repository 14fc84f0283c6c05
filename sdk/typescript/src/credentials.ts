import { fromBase64, toBase64 } from "./bytes.js";
import { Unreachable } from "./errors.js";
import { checkOptions } from "./options.js";
import type { Instant } from "./times.js";

/** A key is renewed this long before it expires, or halfway through a shorter lifetime. */
const RENEW_EARLY_MS = 60_000;

/** An API key or a JWT. Without `expires`, the expiry of a JWT is read from its `exp` claim. */
export type ProvidedKey = string | { key: string; expires?: Instant };
export type KeyProvider = () => ProvidedKey | Promise<ProvidedKey>;

type HeaderMap = Record<string, string>;

export function authorization({
  client,
  password,
  key,
}: {
  client?: string;
  password?: string;
  key?: string | KeyProvider;
}): HeaderMap {
  if ((client === undefined) !== (password === undefined))
    throw new TypeError("client and password must be set together");
  if (key !== undefined && client !== undefined)
    throw new TypeError("set either client and password, or key, but not both");
  if (typeof key === "string") return { Authorization: `Bearer ${key}` };
  if (client === undefined) return {};
  return { Authorization: `Basic ${toBase64(new TextEncoder().encode(`${client}:${password}`))}` };
}

/** Caches the key of a `KeyProvider`. Concurrent requests share one call of the provider. */
export class RenewableKey {
  #headers: Promise<HeaderMap> | undefined;
  #authorization: string | undefined;
  /** A `Date.now()` value. */
  #renewAt = Infinity;

  constructor(
    private readonly provider: KeyProvider,
    private readonly otherHeaders: HeaderMap,
    private readonly timeoutMs: number,
  ) {}

  /** Rejects with `Unreachable` if the provider fails, so that the request is retried. */
  headers(): Promise<HeaderMap> {
    if (!this.#headers || Date.now() >= this.#renewAt) this.#headers = this.#renew();
    return this.#headers;
  }

  /** Discards the key in these headers, unless it has already been replaced. */
  discard(headers: HeaderMap): void {
    if (headers["Authorization"] === this.#authorization) this.#renewAt = 0;
  }

  async #renew(): Promise<HeaderMap> {
    this.#renewAt = Infinity;
    this.#authorization = undefined;
    let timer: ReturnType<typeof setTimeout> | undefined;
    const timeout = new Promise<never>(
      (_, reject) => (timer = setTimeout(reject, this.timeoutMs, new Error("timed out"))),
    );
    try {
      const provided = await Promise.race([this.provider(), timeout]);
      const { key, expires } =
        typeof provided === "string"
          ? { key: provided, expires: undefined }
          : checkOptions(provided, "key", "expires");
      const expiresAt = expires === undefined ? jwtExpiry(key) : new Date(expires).getTime();
      this.#renewAt = expiresAt - Math.min(RENEW_EARLY_MS, (expiresAt - Date.now()) / 2);
      this.#authorization = `Bearer ${key}`;
      return { ...this.otherHeaders, Authorization: this.#authorization };
    } catch (cause) {
      this.#renewAt = 0;
      throw new Unreachable(`the function in the option key failed: ${String(cause)}`, { cause });
    } finally {
      clearTimeout(timer);
    }
  }
}

/** Returns `Infinity` for a key that is not a JWT with an expiry. */
function jwtExpiry(key: string): number {
  try {
    const claims = fromBase64(key.split(".")[1]!.replaceAll("-", "+").replaceAll("_", "/"));
    return JSON.parse(new TextDecoder().decode(claims)).exp * 1_000 || Infinity;
  } catch {
    return Infinity;
  }
}
