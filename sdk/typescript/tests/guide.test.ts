// Checks the code in docs/guides/typescript.md, docs/guides/bullmq.md and the READMEs.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import {
  cpSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";
import { promisify } from "node:util";

import ts from "typescript";

import { startTestNode } from "../src/node/testing.js";

const guide = readFileSync("../../docs/guides/typescript.md", "utf8");
const blocksOf = (text: string, language: string) =>
  [...text.matchAll(new RegExp("```" + language + "\n(.*?)```", "gs"))].map((match) => match[1]!);
/** Returns the text between each pair of backticks. */
const codeSpansOf = (text: string) => text.split("`").filter((_, index) => index % 2 === 1);
const blockWith = (blocks: string[], text: string) => blocks.find((block) => block.includes(text))!;
const testingStart = guide.indexOf("## Testing");
const frameworkBlocks = blocksOf(guide.slice(0, testingStart), "ts");
const firstExample = frameworkBlocks[0]!;
const testExample = blocksOf(guide.slice(testingStart), "js")[0]!;
const bullmqGuide = readFileSync("../../docs/guides/bullmq.md", "utf8");
const bullmqExamples = blocksOf(bullmqGuide, "ts").join("");

/** Returns the BullMQ guide's examples, and a handler with the code in its tables' last column. */
function bullmqGuideCode(): string {
  const lastCellOfRow = /(?<=\| )[^|\n]+(?= \|$)/gm;
  const callOrThrow = /^(app\.|ctx\.|job\.|throw )/;
  // Any object literal, except for a duration such as `{ seconds: 30 }`.
  const enqueueOptions = /^\{ (?!seconds)/;
  const spans = bullmqGuide.match(lastCellOfRow)!.flatMap(codeSpansOf);
  const calls = spans.filter((span) => callOrThrow.test(span));
  const options = spans.filter((span) => enqueueOptions.test(span));
  assert.ok(calls.length && options.length);
  const statements = [...calls, ...options.map((option) => `app.enqueue(send, mail, ${option})`)];
  return `import { JobFailure } from "boomerang-sdk";
    declare const id: string, date: Date, until: Date;
    ${bullmqExamples}
    app.job(send, (ctx, mail) => {
      ${statements.map((statement) => `() => { ${statement} };`).join("\n")}
      return "";
    });`;
}

function toJavaScript(code: string): string {
  const { outputText } = ts.transpileModule(code, {
    compilerOptions: { target: ts.ScriptTarget.ES2024, module: ts.ModuleKind.ES2022 },
  });
  return outputText.replace(
    /"boomerang-sdk(?:\/(\w+))?"/g,
    (_, entry = "index") => `"${new URL(`../src/node/${entry}.js`, import.meta.url)}"`,
  );
}

async function execute(
  program: string,
  args: string[],
  variables = {},
  cwd = ".",
): Promise<string> {
  // Without `NODE_TEST_CONTEXT`, a child prints its test results as text.
  const env = { ...process.env, NODE_TEST_CONTEXT: undefined, ...variables };
  return (await promisify(execFile)(program, args, { env, cwd })).stdout;
}

const run = (code: string, variables = {}) =>
  execute(process.execPath, ["--input-type=module", "--eval", toJavaScript(code)], variables);

test("the project's README installs the SDK, and its job and test run", async (t) => {
  const node = await startTestNode();
  t.after(node.stop);
  const directory = mkdtempSync(join(tmpdir(), "boomerang-readme-"));
  t.after(() => rmSync(directory, { recursive: true }));
  // Once packages are published, only the second page installs from the clone.
  const pages = ["README.md", "docs/getting-started.md"]
    .map((page) => readFileSync(`../../${page}`, "utf8"))
    .join("");
  const install = blockWith(blocksOf(pages, "sh"), "./sdk/typescript");
  const app = blockWith(blocksOf(pages, "js"), '"2s"');
  const appTest = blockWith(blocksOf(pages, "js"), "node:test");
  writeFileSync(join(directory, "app.mjs"), app.replace('"2s"', '"100ms"'));
  writeFileSync(join(directory, "app.test.mjs"), appTest);
  writeFileSync(join(directory, "package.json"), "{}"); // Keeps npm out of the parent directories.
  // The copy includes the installed packages, so npm needs no registry.
  cpSync(new URL("../..", import.meta.url), join(directory, "sdk/typescript"), {
    recursive: true,
    verbatimSymlinks: true,
  });
  mkdirSync(join(directory, "target"));
  symlinkSync(dirname(process.env["BOOMERANG_BIN"]!), join(directory, "target/debug"));
  const variables = {
    BOOMERANG_URL: node.url,
    BOOMERANG_BIN: undefined,
    npm_config_offline: "true",
  };
  const output = await execute(
    "sh",
    ["-ec", `${install}node app.mjs; node --test app.test.mjs`],
    variables,
    directory,
  );
  assert.match(output, /^Welcome, Ada!\nsubscribed\n.*pass 1\b/ms);
});

test("the framework's examples compile", () => {
  const imports = `import { Boomerang, ChildFailed, type Logger, consoleLogger, defineSignal }
    from "boomerang-sdk";\n`;
  const files = [imports + frameworkBlocks.join(""), bullmqGuideCode()].map((code, index) => {
    // The compiled tests are in `out/tests`, and `out` is beside the sources and the packages.
    const file = fileURLToPath(new URL(`../../guide-${index}.ts`, import.meta.url));
    writeFileSync(file, code.replaceAll('"boomerang-sdk"', '"./src/index.js"'));
    return file;
  });
  const typeRoots = [fileURLToPath(new URL("../../node_modules/@types", import.meta.url))];
  const program = ts.createProgram(files, {
    strict: true,
    module: ts.ModuleKind.NodeNext,
    target: ts.ScriptTarget.ES2024,
    typeRoots,
  });
  const sources = files.map((file) => program.getSourceFile(file));
  const errors = sources.flatMap((source) => [
    ...program.getSyntacticDiagnostics(source),
    ...program.getSemanticDiagnostics(source),
  ]);
  assert.deepEqual(
    errors.map(({ messageText }) => ts.flattenDiagnosticMessageText(messageText, "\n")),
    [],
  );
});

test("the first example runs", async (t) => {
  const node = await startTestNode();
  t.after(node.stop);
  assert.deepEqual(blocksOf(readFileSync("README.md", "utf8"), "ts"), [firstExample]);
  assert.equal(await run(firstExample, { BOOMERANG_URL: node.url }), "paid by transfer\n");
});

test("Sentry gets tagged events, and can tell a final failure from a retry", async (t) => {
  const node = await startTestNode();
  t.after(node.stop);
  const recipe = blockWith(frameworkBlocks, "Sentry").replace(
    "@sentry/node",
    pathToFileURL(createRequire(import.meta.url).resolve("@sentry/node")).href,
  );
  const program = `
    import { App, consoleLogger, defineJob } from "boomerang-sdk";
    const app = new App();
    const job = defineJob("charge", { retry: { attempts: 2, interval: "1ms" } });
    app.job(job, (ctx) => ctx.step("card", () => { throw new RangeError("declined"); }));
    ${recipe}
    const events = [];
    const send = async ([, items]) => {
      for (const [{ type }, event] of items) if (type === "event") events.push(event);
      return {};
    };
    Sentry.init({ dsn: "http://a@127.0.0.1/1", transport: () => ({ send, flush: async () => 1 }) });
    const running = reportingWorker.run();
    const handle = await app.enqueue(job, undefined, { labels: { tenant: "acme" } });
    await handle.result().catch(() => {});
    reportingWorker.stop();
    await running;
    await Sentry.close();
    console.log(JSON.stringify({ id: handle.id, events }));`;
  const { id, events } = JSON.parse(await run(program, { BOOMERANG_URL: node.url }));
  const tags = { tenant: "acme", job: id, handler: "charge" };
  assert.deepEqual(
    events.map(({ level, tags, exception }: any) => [level, tags, exception.values[0].value]),
    [
      ["warning", tags, "declined"],
      ["error", tags, "declined"],
    ],
  );
});

test("the example of a test passes", async () => {
  assert.match(await run(testExample), /pass 1\b/);
});

test("the BullMQ guide's examples run, and a job is forwarded only once", async (t) => {
  const node = await startTestNode();
  t.after(node.stop);
  const usage = `
    const second = app.worker();
    const stopped = second.run();
    console.log(await (await app.enqueue(campaign, ["ada", "bob"])).result());
    second.stop();
    await stopped;
    const old = { id: "1", name: "send", timestamp: 1, data: { to: "eve" } };
    await forward(old);
    await forward(old);
    console.log((await app.client.getQueue("mail")).counts.pending);`;
  assert.equal(
    await run(bullmqExamples + usage, { BOOMERANG_URL: node.url }),
    "sent to ada@example.com\n2\n1\n",
  );
});
