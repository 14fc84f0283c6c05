import type { Lease, StepId } from "./lease.js";
import type { TlsOptions, Transport } from "./transport.js";

/** Describes the handler on whose behalf asynchronous code runs. */
export interface HandlerScope {
  /** Receives its `console` output. */
  log: Lease["log"] | undefined;
  /** Set inside the function of a step. */
  step?: { attempt: object; id: StepId };
}

/** What web APIs lack. The Node.js entry point sets them; elsewhere they stay unset. */
export const platform: {
  /** Creates a transport that is faster than `fetch`. */
  transport?: (tls: TlsOptions | undefined) => Transport;
  /** Reads a file in `/proc`. Returns `undefined` if that fails. */
  readProc?: (name: string) => string | undefined;
  environment?: Record<string, string | undefined>;
  process?: { host: string; pid: number };
  /** Like `console.info`, but leaves standard output to the application. */
  writeInfo?: (...args: unknown[]) => void;
  /** An `AsyncLocalStorage`. */
  scope?: {
    run<T>(scope: HandlerScope | undefined, run: () => T): T;
    getStore(): HandlerScope | undefined;
  };
  /** Installs the hook in node/handlers.ts. */
  captureConsole?: () => void;
  setImmediate?: (run: () => void) => unknown;
} = {};
