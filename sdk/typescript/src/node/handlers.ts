// Process-wide hooks for the handlers of an `App`. They are installed by its first worker.
import { AsyncLocalStorage } from "node:async_hooks";
import { format } from "node:util";

import { JobRelease, Stopped, Suspended } from "../output.js";
import type { HandlerScope } from "../platform.js";

export const scope = new AsyncLocalStorage<HandlerScope | undefined>();
let isCapturing = false;
let isIgnoring = false;

/** Copies `console` output to the log of the job whose handler writes it. */
export function captureConsole(): void {
  if (isCapturing) return;
  isCapturing = true;
  for (const method of ["debug", "info", "log", "warn", "error"] as const) {
    const write = console[method];
    const stderr = method === "warn" || method === "error";
    console[method] = (...args: unknown[]) => {
      scope.getStore()?.log?.(format(...args), { stderr });
      write.apply(console, args);
    };
  }
}

/**
 * Keeps the errors that unwind a handler from ending the process. If a handler starts two async
 * functions and awaits them in turn, a suspension rejects both, and one rejection is unhandled.
 *
 * A listener for `unhandledRejection` would also change how the process treats other rejections.
 */
export function ignoreUnwinding(): void {
  if (isIgnoring) return;
  isIgnoring = true;
  const emit = process.emit.bind(process) as (...args: unknown[]) => boolean;
  const isUnwinding = (error: unknown) => [Suspended, JobRelease, Stopped].some((kind) => error instanceof kind);
  const filtered = (...args: unknown[]) => (args[0] === "unhandledRejection" && isUnwinding(args[1])) || emit(...args);
  process.emit = filtered as typeof process.emit;
}
