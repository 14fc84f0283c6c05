// Tests of the npm package `boomerang-server`, and of how `boomerang-sdk/testing` finds it.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { after, test } from "node:test";

import { TIMEOUT_MS } from "./servers.js";

const { version } = JSON.parse(readFileSync("package.json", "utf8"));
const NATIVE = `boomerang-server-${process.platform}-${process.arch}`;
const LAUNCHER = "node_modules/boomerang-server/boomerang.js";

const directory = mkdtempSync(join(tmpdir(), "boomerang-"));
after(() => rmSync(directory, { recursive: true }));

/** Creates a project with the launcher. `script` stands in for the platform's program. */
function project(script?: string): string {
  const root = mkdtempSync(join(directory, "project-"));
  const launcher = join(root, "node_modules/boomerang-server");
  cpSync("../../deploy/packages/npm", launcher, { recursive: true });
  writeFileSync(
    join(launcher, "package.json"),
    JSON.stringify({ version, optionalDependencies: { [NATIVE]: version } }),
  );
  if (script !== undefined) {
    const bin = join(root, "node_modules", NATIVE, "bin");
    mkdirSync(bin, { recursive: true });
    writeFileSync(join(bin, "boomerang"), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  }
  return root;
}

const withVersion = (version: string, script: string) =>
  `[ "$1" != --version ] || exec echo boomerang ${version}\n${script}`;

function start(cwd: string, args: string[], variables = {}) {
  return spawn(process.execPath, args, { cwd, env: { PATH: process.env["PATH"], ...variables } });
}

async function run(cwd: string, args: string[], variables = {}) {
  const child = start(cwd, args, variables);
  child.stdin.end("input");
  const [stdout, stderr, [status, signal]] = await Promise.all([
    text(child.stdout),
    text(child.stderr),
    once(child, "exit"),
  ]);
  return { stdout, stderr, status, signal };
}

function runTestNode(cwd: string, variables = {}) {
  const script = `
    const { startTestNode } = await import("${new URL("../src/node/testing.js", import.meta.url)}");
    const node = await startTestNode();
    await node.stop();
    console.log(node.log());`;
  return run(cwd, ["--input-type=module", "--eval", script], variables);
}

test("the launcher passes on arguments, input, output and the exit status", async () => {
  const result = await run(project(withVersion(version, 'cat; echo "$2" >&2; exit 7')), [
    LAUNCHER,
    "a",
    "b c",
  ]);
  assert.deepEqual(result, { stdout: "input", stderr: "b c\n", status: 7, signal: null });
});

test("the launcher passes on signals, and ends as the program does", async () => {
  const root = project(withVersion(version, "trap 'exit 9' INT; echo ready; read -r line"));
  for (const [signal, ending] of [
    ["SIGINT", [9, null]],
    ["SIGTERM", [null, "SIGTERM"]],
  ] as const) {
    const child = start(root, [LAUNCHER]);
    await once(child.stdout, "data");
    child.kill(signal);
    assert.deepEqual(await once(child, "close"), ending);
  }
});

test("the program stops with the shell that npx runs it in", async () => {
  const killShell = "{ kill $SHELL_PID; while kill -0 $SHELL_PID; do sleep 0.01; done; }";
  // The shell ends while the program runs, or before that, while the launcher checks the program.
  for (const script of [
    withVersion(version, killShell),
    `[ "$1" != --version ] || { ${killShell}; exit; }`,
  ]) {
    const cwd = project(`${script}\nexec sleep 70`);
    const env = { PATH: process.env["PATH"], npm_lifecycle_event: "npx" };
    const shell = spawn(
      "/bin/sh",
      ["-c", `SHELL_PID=$$ "$0" ${LAUNCHER}; exit`, process.execPath],
      { cwd, env },
    );
    // The output closes when the program has ended.
    assert.deepEqual(await once(shell, "close", { signal: AbortSignal.timeout(TIMEOUT_MS) }), [
      null,
      "SIGTERM",
    ]);
  }
});

test("the launcher says what to do if it has no program that runs", async () => {
  const cases = [
    [undefined, "", /optional dependency boomerang-server-.*npm install --include=optional/s],
    [
      undefined,
      "Object.defineProperty(process, 'platform', { value: 'win32' })",
      /no programs for this platform \(win32-.*WSL 2/s,
    ],
    [
      undefined,
      "process.report.getReport = () => ({ header: {} })",
      /without glibc.*in a container/s,
    ],
    [
      "echo GLIBC_2.34 not found >&2; exit 1",
      "",
      /cannot run on this system: GLIBC_2.34 not found.*in a container/s,
    ],
  ] as const;
  for (const [script, preload, expected] of cases) {
    const { status, stderr } = await run(project(script), [
      "--eval",
      `${preload}; require("./${LAUNCHER}")`,
    ]);
    assert.equal(status, 1);
    assert.match(stderr, expected);
  }
});

test("a test node runs the packaged program without the launcher", async () => {
  const root = project(
    withVersion(
      version,
      `echo "parent: $(ps -o comm= -p $PPID)" >&2; exec "${process.env["BOOMERANG_BIN"]}" "$@"`,
    ),
  );
  const { stdout, stderr } = await runTestNode(root);
  assert.match(stdout, /^parent: sh\n/, stderr);
  assert.match((await runTestNode(project())).stderr, /npm install --include=optional/);
});

test("a version mismatch names the fix, and is only a warning with BOOMERANG_BIN", async () => {
  const root = project(withVersion("0.0.1", `exec "${process.env["BOOMERANG_BIN"]}" "$@"`));
  const mismatch =
    `has version 0.0.1, but boomerang-sdk has ${version}: ` + `install boomerang-server@${version}`;
  const found = await runTestNode(root);
  assert.deepEqual([found.status, found.stderr.includes(mismatch)], [1, true], found.stderr);
  const chosen = await runTestNode(root, {
    BOOMERANG_BIN: join(root, "node_modules", NATIVE, "bin/boomerang"),
  });
  assert.deepEqual([chosen.status, chosen.stderr.includes(mismatch)], [0, true], chosen.stderr);
});
