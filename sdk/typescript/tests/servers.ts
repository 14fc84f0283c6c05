import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { type RequestListener, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

export const PASSWORD = "swordfish";
/** How long to wait for anything that must happen. */
export const TIMEOUT_MS = 60_000;
/** With these, a slow response neither fails a call nor repeats its request. */
export const CLIENT_OPTIONS = {
  timeout: `${2 * TIMEOUT_MS}ms`,
  attemptTimeout: `${TIMEOUT_MS}ms`,
  hedgeDelay: false,
} as const;
export const ADMIN = { ...CLIENT_OPTIONS, client: "admin", password: PASSWORD };

export interface TestServer {
  url: string;
  stop: () => Promise<void>;
}

export interface TestCluster extends TestServer {
  /** The addresses of all nodes. `url` is the first. */
  urls: string[];
  /** Sends a command to the launcher, and waits until it has finished. */
  execute: (command: string) => Promise<void>;
}

/** Starts nodes with the test kit's `cluster run`, and waits until they are ready. */
export async function startCluster(nodes: number, ...serverFlags: string[]): Promise<TestCluster> {
  const server =
    process.env["BOOMERANG_BIN"] ??
    assert.fail("set BOOMERANG_BIN to the server that `make build` built");
  const options = ["--nodes", String(nodes), "--program", server, "--password", PASSWORD];
  const args = ["run", ...options, "--", "--callback-allow", "127.0.0.1", ...serverFlags];
  const launcher = spawn(join(dirname(server), "cluster"), args, {
    stdio: ["pipe", "pipe", "inherit"],
  });
  const exited = once(launcher, "exit");
  const lines = createInterface({ input: launcher.stdout })[Symbol.asyncIterator]();
  const readStatus = async () => {
    const status = JSON.parse(
      (await lines.next()).value ?? assert.fail("the cluster launcher exited"),
    );
    assert.ifError(status.error);
    return status;
  };
  const urls = (await readStatus()).nodes.map((node: { url: string }) => node.url);
  const execute = async (command: string) => {
    launcher.stdin.write(`${command}\n`);
    await readStatus();
  };
  const stop = async () => {
    launcher.stdin.end();
    await exited;
  };
  return { url: urls[0], urls, execute, stop };
}

export const startNode = (): Promise<TestServer> => startCluster(1);

export async function eventually(condition: () => unknown): Promise<void> {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert(Date.now() < deadline, `timed out waiting for ${condition}`);
    await sleep(2);
  }
}

export async function listen(listener: RequestListener): Promise<TestServer> {
  const server = createServer(listener).listen(0, "127.0.0.1");
  await once(server, "listening");
  const stop = async () => {
    server.close();
    server.closeAllConnections();
    await once(server, "close");
  };
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, stop };
}
