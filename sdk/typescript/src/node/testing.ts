// `boomerang-sdk/testing`: a temporary node with a virtual clock, for an application's tests.
import { execFile, spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { createRequire } from "node:module";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { CLIENT_OPTIONS, SEND } from "../client.js";
import type { components } from "../openapi.js";
import { checkOptions } from "../options.js";
import { durationToWire, toMillis } from "../times.js";
import { REGISTERED } from "../worker.js";
import {
  type App,
  type AppWorkerOptions,
  Boomerang,
  type BoomerangOptions,
  type Duration,
  type Instant,
} from "./index.js";

type ClockTime = components["schemas"]["ClockTime"];

const START_TIMEOUT_MS = 30_000;
const LOG_CHARS_MAX = 64 << 10;

/**
 * Runs the command in `$@` until it exits or standard input closes, and then removes the directory
 * `$0`. Standard input closes however this process ends, even by SIGKILL.
 */
const SUPERVISOR = `
exec 3<&0
"$@" 3<&- & node=$!
{ read -r _ <&3; kill -KILL $node; } >/dev/null 2>&1 &
wait $node 2>/dev/null
status=$?
kill $! 2>/dev/null
rm -rf "$0"
exit $status`;

export interface TestNodeOptions {
  /** The clock's initial time. Default: the real time. */
  start?: Instant;
  /**
   * The server program. Default: `BOOMERANG_BIN`, or else the one in the package
   * `boomerang-server`, or else `boomerang` on the `PATH`. The last two must have the SDK's
   * version.
   */
  binary?: string;
  /**
   * Whether a handler runs from the top after each step, as if its worker had crashed.
   * Default: true.
   */
  replay?: boolean;
  /** Additional arguments for `boomerang dev`. */
  args?: readonly string[];
  /** Options for the node's `client`. */
  clientOptions?: Omit<BoomerangOptions, "url">;
}

export interface AdvanceOptions {
  /** Real time after which the advance stops with `Conflict`, up to 1 hour. Default: 1 minute. */
  timeout?: Duration;
}

/** A `boomerang dev` node. Between advances, its clock runs at normal speed. */
export interface TestNode {
  readonly url: string;
  readonly client: Boomerang;
  /**
   * Replaces an app's client with this node's, stores its schedules and starts a worker for it.
   * Afterwards, an advance runs all of the app's jobs that fall due.
   */
  run(app: App, options?: AppWorkerOptions): Promise<void>;
  /** Returns the time on the node's clock. */
  now(): Promise<Date>;
  /** Moves the clock forward. Resolves to the new time once everything due has been delivered. */
  advance(duration: Duration, options?: AdvanceOptions): Promise<Date>;
  /** Like `advance`, but to a point in time. */
  advanceTo(time: Instant, options?: AdvanceOptions): Promise<Date>;
  /** Returns the end of the node's log. */
  log(): string;
  /** Stops the workers, and removes the node and its data. The node also ends with this process. */
  stop(): Promise<void>;
}

const load = createRequire(import.meta.url);

/** Returns the program itself, because killing npm's launcher would leave the node running. */
function packagedServer(): string | undefined {
  let entry: string;
  try {
    // A linked SDK is outside the application's `node_modules`.
    entry = load.resolve("boomerang-server", {
      paths: [process.cwd(), fileURLToPath(new URL(".", import.meta.url))],
    });
  } catch {
    return undefined;
  }
  return (load(entry) as { programPath(name: string): string }).programPath("boomerang");
}

async function findServer(chosen: string | undefined): Promise<string> {
  const binary = chosen || packagedServer() || "boomerang";
  const { version } = load("boomerang-sdk/package.json") as { version: string };
  // Ignores a failure, because starting a broken server gives the better error.
  const printed = await new Promise<string>((resolve) =>
    execFile(binary, ["--version"], { timeout: START_TIMEOUT_MS }, (_, text) => resolve(text)),
  );
  const actual = printed.replace("boomerang ", "").trim();
  if (actual && actual !== version) {
    const mismatch =
      `the Boomerang server ${binary} has version ${actual}, but boomerang-sdk has ${version}: ` +
      `install boomerang-server@${version}`;
    if (!chosen) throw new Error(`${mismatch}, or set BOOMERANG_BIN to use this server anyway`);
    process.emitWarning(`${mismatch}, and remove BOOMERANG_BIN or the option "binary"`);
  }
  return binary;
}

/**
 * Starts a node with a virtual clock, on free ports and in a temporary directory. If the node
 * cannot start, rejects with an error that includes its log.
 */
export async function startTestNode(options: TestNodeOptions = {}): Promise<TestNode> {
  checkOptions(options, "start", "binary", "replay", "args", { clientOptions: CLIENT_OPTIONS });
  const { start, replay = true, args = [], clientOptions } = options;
  const binary = await findServer(options.binary ?? process.env["BOOMERANG_BIN"]);
  const clock =
    start === undefined
      ? "--virtual-clock"
      : `--virtual-clock=${start instanceof Date ? start.toISOString() : start}`;
  const directory = mkdtempSync(join(tmpdir(), "boomerang-test-"));
  const command = [
    binary,
    "dev",
    clock,
    "--data-dir",
    join(directory, "data"),
    "--tcp-addr",
    "127.0.0.1:0",
    "--http-addr",
    "127.0.0.1:0",
  ];
  command.push("--keep-jobs", ...(replay ? ["--replay-steps"] : []));
  // Settings for the developer's real nodes must not apply to this one.
  const env = Object.fromEntries(
    Object.entries(process.env).filter(
      ([name]) => !name.startsWith("BOOMERANG_") || name === "BOOMERANG_LOG",
    ),
  );
  // In its own process group, the supervisor survives Ctrl-C and can clean up.
  const child = spawn("/bin/sh", ["-c", SUPERVISOR, directory, ...command, ...args], {
    env,
    detached: true,
  });
  const handles = [child, child.stdin as Socket, child.stdout as Socket, child.stderr as Socket];

  let log = "";
  child.stderr
    .setEncoding("utf8")
    .on("data", (text: string) => (log = (log + text).slice(-LOG_CHARS_MAX)));
  const exited = new Promise<string>((resolve) => {
    child.on("error", (error) => resolve(error.message));
    child.on("close", (status, signal) => {
      // The shell's statuses for a program that is not executable, or not found.
      const isMissing = status === 126 || status === 127;
      resolve(
        isMissing
          ? "cannot execute it; install boomerang-server, set BOOMERANG_BIN or add it to PATH"
          : `it exited with ${signal ?? `status ${status}`}`,
      );
    });
  });
  const appStops: (() => Promise<void>)[] = [];
  const stop = async () => {
    try {
      await Promise.all(appStops.splice(0).map((stopApp) => stopApp()));
    } finally {
      for (const handle of handles) handle.ref();
      child.stdin.destroy();
      await exited;
      rmSync(directory, { recursive: true, force: true });
    }
  };

  let timer: ReturnType<typeof setTimeout> | undefined;
  try {
    // The node prints its addresses once it is ready.
    const line = await new Promise<string>((resolve, reject) => {
      createInterface({ input: child.stdout }).once("line", resolve);
      void exited.then((reason) => reject(new Error(reason)));
      timer = setTimeout(
        () => reject(new Error(`it was not ready after ${START_TIMEOUT_MS / 1_000} s`)),
        START_TIMEOUT_MS,
      );
    });
    const url = `http://${(JSON.parse(line) as { http: string }).http}`;
    const client = new Boomerang({ ...clientOptions, url });
    // The clock belongs to the whole node, so its requests do not use `clientOptions`.
    const admin = new Boomerang({ url });
    const advance = async (target: object, options: AdvanceOptions = {}) => {
      const { timeout = "1m" } = checkOptions(options, "timeout");
      const request = {
        body: { ...target, timeout: durationToWire(timeout, "timeout") },
        wait: toMillis(timeout, "timeout"),
      };
      return new Date((await admin[SEND]<ClockTime>("POST", "/v1/clock/advance", request)).now);
    };
    const run = async (app: App, options: AppWorkerOptions = {}) => {
      app.client = client;
      // A stopping worker waits for its poll to return.
      const worker = app.worker({ concurrency: 16, pollWait: "100ms", ...options });
      const ended = worker.run();
      appStops.push(async () => {
        worker.stop("0s");
        await ended;
      });
      await Promise.race([ended, worker[REGISTERED]()]);
    };
    for (const handle of handles) handle.unref();
    return {
      url,
      client,
      run,
      now: async () => new Date((await admin[SEND]<ClockTime>("GET", "/v1/clock", {})).now),
      advance: async (duration, options) =>
        advance({ by: durationToWire(duration, "duration") }, options),
      advanceTo: (time, options) => advance({ to: time }, options),
      log: () => log,
      stop,
    };
  } catch (cause) {
    await stop();
    throw new Error(
      `could not start "${binary} dev": ${(cause as Error).message}\n${log}`.trimEnd(),
      { cause },
    );
  } finally {
    clearTimeout(timer);
  }
}
