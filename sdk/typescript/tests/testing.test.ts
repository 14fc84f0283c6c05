// Tests of `boomerang-sdk/testing`.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readdir, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";

import { Boomerang, Conflict, Receiver } from "../src/node/index.js";
import { startTestNode } from "../src/node/testing.js";
import { eventually, listen } from "./servers.js";

const SECRET = "whsec_c2NlbmFyaW9z";

// The nodes create their directories here, so that the tests can check that none is left.
const directory = (process.env["TMPDIR"] = await mkdtemp(join(tmpdir(), "boomerang-")));
after(() => rm(directory, { recursive: true }));

test("a 30-day reminder is delivered when the clock reaches it", async (t) => {
  const payloads: unknown[] = [];
  const receiver = await listen(
    new Receiver(({ payload }) => void payloads.push(payload), { secrets: SECRET }).node,
  );
  t.after(receiver.stop);
  const node = await startTestNode({ start: new Date("2027-03-01T00:00:00Z") });
  t.after(node.stop);
  await node.client.createTask({
    payload: "renew",
    delay: "30 days",
    callback: { url: receiver.url, secret: SECRET },
  });

  assert.match((await node.advance({ days: 29 })).toISOString(), /^2027-03-30T00/);
  assert.deepEqual(payloads, []);
  await node.advanceTo(new Date("2027-04-01T00:00:00Z"));
  assert.deepEqual(payloads, ["renew"]);
  assert.match((await node.now()).toISOString(), /^2027-04-01T00/);

  const hung = await listen(() => {});
  t.after(hung.stop);
  await node.client.createTask({ delay: "1d", callback: hung.url });
  await assert.rejects(node.advance("2d", { timeout: "200ms" }), Conflict);

  await node.stop();
  assert.deepEqual(await readdir(directory), []);
});

test("a failed start reports the cause and the node's log", async () => {
  await assert.rejects(
    startTestNode({ binary: "no-such-program" }),
    /could not start "no-such-program dev": .*set BOOMERANG_BIN/,
  );
  await assert.rejects(
    startTestNode({ args: ["--no-such-flag"] }),
    /exited with status 2\n.*--no-such-flag/s,
  );
  assert.deepEqual(await readdir(directory), []);
});

test("a node does not outlive the process that started it", async () => {
  for (const ending of ["", "process.kill(process.pid, 'SIGKILL')"]) {
    const testing = new URL("../src/node/testing.js", import.meta.url);
    const script = `
      const { startTestNode } = await import("${testing}");
      const { url } = await startTestNode();
      process.stdout.write(url, () => { ${ending} });`;
    const child = spawn(process.execPath, ["--input-type=module", "--eval", script], {
      stdio: ["ignore", "pipe", "inherit"],
    });
    let url = "";
    child.stdout.on("data", (data) => (url += data));
    await once(child, "close");
    await eventually(async () => !(await readdir(directory)).length);
    await assert.rejects(
      new Boomerang({ url, onRetry: (error) => assert.fail(error) }).getQueue("a"),
      /ECONNREFUSED/,
    );
  }
});
