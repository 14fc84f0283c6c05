import type { TlsOptions, Transport } from "./transport.js";

/** Replacements for web APIs. The Node.js entry point sets them; elsewhere they stay unset. */
export const platform: {
  /** Node.js 18 provides the Web Crypto API, but not as a global. */
  crypto?: Crypto;
  /** Creates a transport that is faster than `fetch`. */
  transport?: (tls: TlsOptions | undefined) => Transport;
} = {};
