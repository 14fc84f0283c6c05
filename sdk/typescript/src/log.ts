// A worker's own log, as opposed to the logs of its jobs.
import { BoomerangError } from "./errors.js";
import type { Job } from "./models.js";
import { JobFailure, Stopped } from "./output.js";
import { platform } from "./platform.js";

export interface LogEntry {
  /** `error` means that a job has failed for the last time. */
  level: "info" | "warning" | "error";
  /** A fixed text, such as `worker started`. */
  message: string;
  /** Short values that identify the worker or the attempt. */
  fields: Record<string, string | number | undefined>;
  job?: Job;
  error?: unknown;
}

export type Logger = (entry: LogEntry) => void;

/** The default `logger` of a worker. In Node.js, it writes to standard error. */
export function consoleLogger({ level, message, fields, error }: LogEntry): void {
  // The stack traces of these errors say nothing that their messages do not.
  const isExpected =
    error instanceof BoomerangError ||
    error instanceof Stopped ||
    (error instanceof JobFailure && !error.cause);
  const pairs = Object.entries({ ...fields, error: isExpected ? error.message : undefined })
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${/[\s"]/.test(`${value}`) ? JSON.stringify(value) : value}`);
  const write = {
    info: platform.writeInfo ?? console.info,
    warning: console.warn,
    error: console.error,
  }[level];
  const line = [level.toUpperCase(), message, ...pairs].join(" ");
  write("%s", line, ...(error === undefined || isExpected ? [] : [error]));
}
