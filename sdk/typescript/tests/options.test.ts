// Reads the public API from the compiler, so that a new method or option is covered automatically.
import assert from "node:assert/strict";
import { test } from "node:test";

import ts from "typescript";

import { Attempt } from "../src/context.js";
import { ActiveLease } from "../src/lease.js";
import * as sdk from "../src/node/index.js";
import * as testing from "../src/node/testing.js";

const ENTRY_POINTS = ["src/index.ts", "src/node/testing.ts"];
/** Object types that are values, not options. `toMillis` checks the fields of a duration. */
const VALUE_TYPES = new RegExp(
  "^(JobStep|Date|AbortSignal|Headers|Request|Uint8Array|DurationLike|Schema|OpenTelemetry" +
    "|Store|Node(Request|Response)|Delivery|Step|Job|BoomerangError|Codec|LogEntry)$",
);
const OPTION_TYPES = new RegExp(
  "Options$|^(Codec|Middleware|Store|OpenTelemetry|Node(Request|Response)|StepAction" +
    "|Compensation)$",
);

const program = ts.createProgram(ENTRY_POINTS, {
  strict: true,
  module: ts.ModuleKind.NodeNext,
  target: ts.ScriptTarget.ES2024,
  types: [],
});
const checker = program.getTypeChecker();

const requests: string[] = [];
const fetch = async (url: unknown) => {
  requests.push(String(url));
  return new Response("", { status: 400 });
};
const client = new sdk.Boomerang({ fetch });
const definition = sdk.defineJob("a");

function newApp(): sdk.App {
  const app = new sdk.App(client);
  app.job(sdk.defineJob("b"), () => {});
  return app;
}

function newLease(): ActiveLease {
  const record = ({ reject }: { reject: (error: Error) => void }) =>
    reject(new Error(`request ${requests.push("steps")}`));
  const context = {
    client,
    handlers: new Map(),
    heartbeatInterval: 1,
    log() {},
    report() {},
    record,
  };
  const lease = new ActiveLease(
    context,
    { token: "1.1", valid_for_ms: Infinity, job: { lease: "1h" } } as never,
    0,
    0,
  );
  lease.close();
  return lease;
}

/** Values of the types that the test cannot build from their declarations. */
const VALUES: Record<string, (node: testing.TestNode) => unknown> = {
  App: newApp,
  Boomerang: () => client,
  JobContext: () => new Attempt(newLease(), [], (jobs, send) => send(jobs)),
  JobDefinition: () => definition,
  JobHandle: () => newApp().handle(definition, "a"),
  Lease: newLease,
  SignalDefinition: () => sdk.defineSignal("a"),
  TestNode: (node) => node,
  Workflow: () => new sdk.Workflow("a"),
};

type Argument = { path: string; value: unknown; isKnown: boolean };

const nameOf = (type: ts.Type) => type.getSymbol()?.name ?? "";
const alternatives = (type: ts.Type) => (type.isUnion() ? type.types : [type]);
const isString = (type: ts.Type): boolean =>
  type.isIntersection() ? type.types.some(isString) : Boolean(type.flags & ts.TypeFlags.String);

/**
 * Returns an argument for each option that the type declares, at any depth, and one with an unknown
 * option in each object.
 */
function argumentsOf(declared: ts.Type, path: string): Argument[] {
  return alternatives(declared).flatMap((type): Argument[] => {
    if (
      !(type.flags & (ts.TypeFlags.Object | ts.TypeFlags.Intersection)) ||
      isString(type) ||
      type.getCallSignatures().length
    )
      return [];
    if (VALUE_TYPES.test(nameOf(type)) || nameOf(type) in VALUES || type.getStringIndexType())
      return [];
    if (/^(Iterable|ReadonlyArray|Array)$/.test(nameOf(type))) {
      const items = argumentsOf(
        checker.getTypeArguments(type as ts.TypeReference)[0]!,
        `${path}[]`,
      );
      // The item is not in the first batch.
      return items.map((item) => ({
        ...item,
        value: [...Array(item.isKnown ? 0 : 1_001).fill({}), item.value],
      }));
    }
    const properties = type
      .getProperties()
      .flatMap((property) => [
        { path: `${path}.${property.name}`, value: { [property.name]: undefined }, isKnown: true },
        ...argumentsOf(checker.getTypeOfSymbol(property), `${path}.${property.name}`).map(
          (inner) => ({ ...inner, value: { [property.name]: inner.value } }),
        ),
      ]);
    return [{ path, value: { dry_run: true }, isKnown: false }, ...properties];
  });
}

/** Returns a harmless value for a parameter that is not under test. */
function placeholder(type: ts.Type, node: testing.TestNode): unknown {
  const types = alternatives(type);
  const fixture = types.map((type) => VALUES[nameOf(type)]).find(Boolean);
  if (fixture) return fixture(node);
  if (types.some(isString)) return "1s";
  if (type.getCallSignatures().length) return () => {};
  return nameOf(type) === "Iterable" ? [] : {};
}

/** Yields each exported function, constructor and method. */
function* publicFunctions(
  node: testing.TestNode,
): Generator<[string, ts.Signature, (args: unknown[]) => unknown]> {
  const modules = ENTRY_POINTS.map((file) =>
    checker.getSymbolAtLocation(program.getSourceFile(file)!)!,
  );
  for (const exported of modules.flatMap((module) => checker.getExportsOfModule(module))) {
    const { name } = exported;
    const symbol =
      exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
    const value = ({ ...sdk, ...testing } as Record<string, any>)[name];
    if (value) {
      const type = checker.getTypeOfSymbol(symbol);
      for (const signature of type.getConstructSignatures())
        yield [`new ${name}`, signature, (args) => new value(...args)];
      for (const signature of type.getCallSignatures())
        yield [name, signature, (args) => value(...args)];
    }
    // Applications implement these.
    if (OPTION_TYPES.test(name)) continue;
    if (!(symbol.flags & (ts.SymbolFlags.Class | ts.SymbolFlags.Interface))) continue;
    for (const method of checker
      .getDeclaredTypeOfSymbol(symbol)
      .getProperties()
      .filter(({ name }) => /^[a-z]/.test(name))) {
      const call = (args: unknown[]) =>
        (VALUES[name]!(node) as Record<string, any>)[method.name](...args);
      for (const signature of checker.getTypeOfSymbol(method).getCallSignatures())
        yield [`${name}.${method.name}`, signature, call];
    }
  }
}

async function errorOf(call: () => any): Promise<string> {
  try {
    const result = await call();
    await result?.next?.();
    return "no error";
  } catch (error) {
    return String(error);
  }
}

test("every function accepts its options, and rejects others before any request", async (t) => {
  const node = await testing.startTestNode({ clientOptions: { fetch } });
  t.after(node.stop);
  // Makes further calls of `startTestNode` fail once they have accepted their options.
  process.env["BOOMERANG_BIN"] = "no-such-program";
  const checked = new Set<string>();
  for (const [name, signature, call] of publicFunctions(node)) {
    const types = signature.parameters.map((parameter) => checker.getTypeOfSymbol(parameter));
    for (const [index, type] of types.entries()) {
      for (const { path, value, isKnown } of argumentsOf(
        type,
        `${name}(${signature.parameters[index]!.name}`,
      )) {
        // These would start workers. They pass their options on to `App.worker`.
        if (isKnown && name === "TestNode.run") continue;
        requests.length = 0;
        const error = await errorOf(() =>
          call(
            types.map((other, position) => (position === index ? value : placeholder(other, node))),
          ),
        );
        if (isKnown) assert.doesNotMatch(error, /unknown option/, `${path}): ${error}`);
        else
          assert.deepEqual(
            [/^TypeError: unknown option "[\w.]*dry_run"/.test(error), requests],
            [true, []],
            `${path}): ${error}`,
          );
        checked.add(name);
      }
    }
  }
  for (const name of [
    "Boomerang.cancelJobs",
    "new Worker",
    "defineJob",
    "JobContext.step",
    "Lease.log",
    "TestNode.advance",
  ]) {
    assert(checked.has(name), `${name} was not found`);
  }
});

test("the error names the nested option and the valid ones", async () => {
  const message =
    'unknown option "retry.max"; the options are: ' +
    "attempts, backoff, interval, intervalMax, jitterPercent";
  await assert.rejects(client.createJob({ retry: { max: 1 } as never }), { message });
  await assert.rejects(
    client.cancelJobs({ queue: "a" }, true as never),
    /expected an object with options, but got true/,
  );
});
