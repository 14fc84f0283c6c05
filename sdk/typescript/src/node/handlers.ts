// Tracks on behalf of which handler of an `App` asynchronous code runs.
import { AsyncLocalStorage } from "node:async_hooks";
import { format } from "node:util";

import type { HandlerScope } from "../platform.js";

export const scope = new AsyncLocalStorage<HandlerScope | undefined>();
let isCapturing = false;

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
