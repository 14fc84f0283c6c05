import type { TlsOptions, Transport } from "./transport.js";

/** What web APIs lack. The Node.js entry point sets them; elsewhere they stay unset. */
export const platform: {
  /** Node.js 18 provides the Web Crypto API, but not as a global. */
  crypto?: Crypto;
  /** Creates a transport that is faster than `fetch`. */
  transport?: (tls: TlsOptions | undefined) => Transport;
  /** Reads a file in `/proc`. Returns `undefined` if that fails. */
  readProc?: (name: string) => string | undefined;
} = {};
