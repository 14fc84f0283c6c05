import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { type RequestListener, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

export const PASSWORD = "swordfish";

export interface TestServer {
  url: string;
  stop: () => Promise<void>;
}

/** Starts a Boomerang node in a temporary directory and waits until it is ready. */
export async function startNode(...extraFlags: string[]): Promise<TestServer> {
  const dir = await mkdtemp(join(tmpdir(), "boomerang-"));
  const flags = ["--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--callback-allow", "127.0.0.1"];
  const command = ["serve", "--data-dir", join(dir, "data"), "--admin-password", PASSWORD, "--log", "error", ...flags, ...extraFlags];
  const node = spawn(process.env["BOOMERANG_BIN"] ?? "boomerang", command, { stdio: ["ignore", "pipe", "inherit"] });
  const exited = once(node, "exit");
  const lines = createInterface({ input: node.stdout });
  const started = await Promise.race([once(lines, "line"), exited.then(() => undefined)]);
  if (!started) throw new Error("the node did not start");
  const stop = async () => {
    node.kill();
    await exited;
    await rm(dir, { recursive: true });
  };
  return { url: `http://${JSON.parse(started[0] as string).http}`, stop };
}

export interface TestCluster {
  urls: string[];
  /** Executes a command of sdk/scenarios/cluster.py. */
  execute: (command: string) => Promise<void>;
  stop: () => Promise<void>;
}

/** Starts three nodes with the given launcher, and waits until they are ready. */
export async function startCluster(launcherPath: string): Promise<TestCluster> {
  const launcher = spawn("python3", [launcherPath], { stdio: ["pipe", "pipe", "inherit"] });
  const exited = once(launcher, "exit");
  const lines = createInterface({ input: launcher.stdout })[Symbol.asyncIterator]();
  const nextLine = async (): Promise<string> => (await lines.next()).value ?? assert.fail("the cluster launcher exited");
  const { urls, password } = JSON.parse(await nextLine());
  assert.equal(password, PASSWORD);
  const execute = async (command: string) => {
    launcher.stdin.write(`${command}\n`);
    assert.equal(await nextLine(), "ok");
  };
  const stop = async () => {
    launcher.stdin.end();
    await exited;
  };
  return { urls, execute, stop };
}

/** Waits until the condition holds, and fails after 20 s. */
export async function eventually(condition: () => unknown): Promise<void> {
  const deadline = Date.now() + 20_000;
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
