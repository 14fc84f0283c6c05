// Tests of the package's entry points, as an application resolves them.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";

const directory = await mkdtemp(join(tmpdir(), "boomerang-"));
after(() => rm(directory, { recursive: true }));
const installed = join(directory, "node_modules", "boomerang-sdk");
await cp(new URL("../src", import.meta.url), join(installed, "dist"), { recursive: true });
await cp("package.json", join(installed, "package.json"));

/** Creates a job in a new process. Returns the job's ID, or the error code. */
async function createJob(...flags: string[]): Promise<string> {
  const script = `
    globalThis.fetch = async () => Response.json({ id: "sent with fetch" });
    const { Boomerang } = await import("boomerang-sdk");
    const client = new Boomerang({ url: "http://127.0.0.1:1", onRetry(error) { throw error; } });
    console.log(await client.createJob({}).then((job) => job.id, (error) => error.code));`;
  return (
    await promisify(execFile)(
      process.execPath,
      [...flags, "--input-type=module", "--eval", script],
      { cwd: directory },
    )
  ).stdout.trim();
}

test("the default entry point imports only its own portable modules", async () => {
  const { exports } = JSON.parse(await readFile("package.json", "utf8"));
  const files = new Set([join(installed, exports["."].default)]);
  for (const file of files) {
    const code = await readFile(file, "utf8");
    assert.doesNotMatch(code, /["']node:|\b(import|require)\(/, file);
    for (const [, specifier] of code.matchAll(/^(?:import|export) (?:.* from )?"(.*)";$/gm)) {
      assert.match(specifier!, /^\.\/[a-z-]+\.js$/, file);
      files.add(join(file, "..", specifier!));
    }
  }
  assert(files.has(join(installed, "dist", "transport.js")));
});

test("browsers and edge runtimes use fetch", async () => {
  for (const condition of ["browser", "workerd"])
    assert.equal(await createJob(`--conditions=${condition}`), "sent with fetch");
});

test("Node.js uses the built-in transport", async () => {
  assert.equal(await createJob(), "unreachable");
});
