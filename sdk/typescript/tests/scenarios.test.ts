// Runs the scenarios in sdk/scenarios against a real node. The README there defines the format.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { EventEmitter, on, once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import {
  Boomerang,
  BoomerangError,
  Delivery,
  type Event,
  type Fence,
  Receiver,
  Rejected,
  Workflow,
} from "../src/node/index.js";
import { toMillis } from "../src/times.js";
import { ScenarioWorker, clientOptions } from "./scenario-worker.js";
import { type TestServer, listen, startCluster, startNode } from "./servers.js";

// The compiled tests can be anywhere, but the working directory must be sdk/typescript.
const SCENARIOS_DIR = join(process.cwd(), "..", "scenarios");
const SECRET = "whsec_c2NlbmFyaW9z";

type Json = any;

/** Collects and checks the deliveries of one scenario. */
class Inbox {
  rejectCount = 0;
  readonly #fences = new Map<string, Fence>();
  /** Violations of the invariants that apply to every delivery. */
  readonly #violations: string[] = [];
  readonly #arrivals = new EventEmitter();
  readonly #deliveries = on(this.#arrivals, "delivery");
  #unconsumed = 0;
  readonly receiver = new Receiver((delivery) => this.handle(delivery), { secrets: SECRET });

  handle(delivery: Delivery): void {
    const { key, due, fence } = delivery;
    const { term, seq } = this.#fences.get(key) ?? { term: 0, seq: 0 };
    if (Date.now() < due.getTime()) this.#violations.push(`${key} arrived before its due time`);
    if (fence.term < term || (fence.term === term && fence.seq <= seq)) {
      this.#violations.push(`the fencing token of ${key} did not increase`);
    }
    this.#fences.set(key, fence);
    this.#unconsumed += 1;
    this.#arrivals.emit("delivery", delivery);
    if (this.rejectCount > 0) {
      this.rejectCount -= 1;
      throw new Rejected("rejected by the scenario", { status: 500 });
    }
  }

  async next(timeoutMs: number): Promise<Delivery> {
    const timedOut = once(AbortSignal.timeout(timeoutMs), "abort").then(() =>
      assert.fail("timed out waiting for a delivery"),
    );
    timedOut.catch(() => {});
    const { value } = await Promise.race([this.#deliveries.next(), timedOut]);
    this.#unconsumed -= 1;
    return value?.[0] as Delivery;
  }

  assertClean(): void {
    assert.deepEqual(this.#violations, []);
    assert.equal(this.#unconsumed, 0, "received a delivery that no step expected");
  }
}

/** Maps each scenario operation to the client call that a user would write. */
const CALLS: Record<string, (client: Boomerang, args: Json) => unknown> = {
  create_task: (client, task) => client.createTask(task),
  create_tasks: (client, { tasks }) => client.createTasks(tasks),
  get_task: (client, { id }) => client.getTask(id),
  get_task_history: (client, { id }) => client.getTaskHistory(id),
  list_tasks: (client, { filter, ...options }) => collect(client.listTasks(filter, options)),
  update_task: (client, { id, expectedVersion, ...change }) =>
    client.updateTask(id, change, expectedVersion === undefined ? {} : { expectedVersion }),
  cancel_task: (client, { id }) => client.cancelTask(id),
  pause_task: (client, { id }) => client.pauseTask(id),
  resume_task: (client, { id }) => client.resumeTask(id),
  get_task_next_times: (client, { id, ...options }) => client.getTaskNextTimes(id, options),
  trigger_task: (client, { id }) => client.triggerTask(id),
  backfill_task: (client, { id, from, until }) => client.backfillTask(id, from, until),
  put_schedule: (client, { name, ...schedule }) => client.putSchedule(name, schedule),
  get_schedule: (client, { name }) => client.getSchedule(name),
  list_schedules: (client, { filter, ...options }) =>
    collect(client.listSchedules(filter, options)),
  delete_schedule: (client, { name }) => client.deleteSchedule(name),
  pause_schedule: (client, { name, ...options }) => client.pauseSchedule(name, options),
  resume_schedule: (client, { name }) => client.resumeSchedule(name),
  trigger_schedule: (client, { name }) => client.triggerSchedule(name),
  list_events: (client, { filter, ...options }) => client.listEvents(filter, options),
  list_dead_letters: (client, { filter, ...options }) =>
    collect(client.listDeadLetters(filter, options)),
  get_dead_letter: (client, { id }) => client.getDeadLetter(id),
  delete_dead_letter: (client, { id }) => client.deleteDeadLetter(id),
  replay_dead_letter: (client, { id }) => client.replayDeadLetter(id),
  replay_dead_letters: (client, { filter, ...options }) =>
    client.replayDeadLetters(filter, options),
  purge_dead_letters: (client, { filter, ...options }) => client.purgeDeadLetters(filter, options),
  create_job: (client, job) => client.createJob(job),
  create_jobs: (client, { queue, jobs }) =>
    client.createJobs(jobs.map((job: Json) => ({ queue, ...job }))),
  get_job: (client, { id, ...options }) => client.getJob(id, options),
  wait_for_job: (client, { id, ...options }) => client.waitForJob(id, options),
  list_jobs: (client, { filter, ...options }) => collect(client.listJobs(filter, options)),
  cancel_job: (client, { id, ...options }) => client.cancelJob(id, options),
  retry_job: (client, { id, ...options }) => client.retryJob(id, options),
  read_job_log: (client, { id, ...options }) => collect(client.readJobLog(id, options)),
  put_queue: (client, { name, ...settings }) => client.putQueue(name, settings),
  get_queue: (client, { name }) => client.getQueue(name),
  delete_queue: (client, { name }) => client.deleteQueue(name),
  list_queue_keys: (client, { name, ...options }) => client.listQueueKeys(name, options),
  put_queue_key: (client, { name, key, ...overrides }) => client.putQueueKey(name, key, overrides),
  delete_queue_key: (client, { name, key }) => client.deleteQueueKey(name, key),
  drain_worker: (client, { id, ...options }) => client.drainWorker(id, options),
  resume_worker: (client, { id }) => client.resumeWorker(id),
  preview_schedule: (client, { from, limit, viewerZone, ...timetable }) =>
    client.previewSchedule(timetable, { from, limit, viewerZone }),
  get_schedule_next_times: (client, { name, ...options }) =>
    client.getScheduleNextTimes(name, options),
  get_schedule_history: (client, { name, ...options }) =>
    collect(client.getScheduleHistory(name, options)),
  get_workflow: (client, { name, ...options }) => client.getWorkflow(name, options),
  delete_workflow: (client, { name }) => client.deleteWorkflow(name),
  create_run: (client, run) => client.createRun(run),
  publish_workflow_event: (client, { event, input, ...options }) =>
    client.publishWorkflowEvent(event, input, options),
  get_run: (client, { id, ...options }) => client.getRun(id, options),
  wait_for_run: (client, { id, ...options }) => client.waitForRun(id, options),
  list_runs: (client, { filter, ...options }) => collect(client.listRuns(filter, options)),
  list_run_steps: (client, { id, filter, ...options }) =>
    collect(client.listRunSteps(id, filter, options)),
  get_run_history: (client, { id, ...options }) => collect(client.getRunHistory(id, options)),
  cancel_run: (client, { id, ...options }) => client.cancelRun(id, options),
  pause_run: (client, { id, ...options }) => client.pauseRun(id, options),
  resume_run: (client, { id, ...options }) => client.resumeRun(id, options),
  retry_run: (client, { id, ...options }) => client.retryRun(id, options),
  signal_run: (client, { id, name, payload, ...options }) =>
    client.signalRun(id, name, payload, options),
  approve_step: (client, { id, step, ...options }) => client.approveStep(id, step, options),
  reject_step: (client, { id, step, ...options }) => client.rejectStep(id, step, options),
  complete_step: (client, { token, ...options }) => client.completeStep(token, options),
  retry_task: (client, { id }) => client.retryTask(id),
  list_task_attempts: (client, { id }) => client.listTaskAttempts(id),
  list_job_attempts: (client, { id, ...options }) => client.listJobAttempts(id, options),
  list_job_steps: (client, { id, ...options }) => collect(client.listJobSteps(id, options)),
  signal_job: (client, { id, name, payload, ...options }) =>
    client.signalJob(id, name, payload, options),
  update_job: (client, { id, queue, ...fields }) => client.updateJob(id, fields, { queue }),
  update_run: (client, { id, workflow, ...fields }) => client.updateRun(id, fields, { workflow }),
  cancel_tasks: (client, { filter, ...options }) => client.cancelTasks(filter, options),
  retry_tasks: (client, { filter, ...options }) => client.retryTasks(filter, options),
  cancel_jobs: (client, { filter, ...options }) => client.cancelJobs(filter, options),
  retry_jobs: (client, { filter, ...options }) => client.retryJobs(filter, options),
  cancel_runs: (client, { filter, ...options }) => client.cancelRuns(filter, options),
  retry_runs: (client, { filter, ...options }) => client.retryRuns(filter, options),
  get_bulk_change: (client, { id }) => client.getBulkChange(id),
  stop_bulk_change: (client, { id }) => client.stopBulkChange(id),
  put_destination: (client, { name, ...settings }) => client.putDestination(name, settings),
  list_destinations: (client) => client.listDestinations(),
  get_destination: (client, { name }) => client.getDestination(name),
  delete_destination: (client, { name }) => client.deleteDestination(name),
  pause_destination: (client, { name }) => client.pauseDestination(name),
  resume_destination: (client, { name }) => client.resumeDestination(name),
  put_workflow: (client, { name, steps, output, secret, ...options }) => {
    const workflow = new Workflow(name, options);
    for (const { id, ...step } of steps) workflow.step(id, step);
    workflow.output(output);
    return client.putWorkflow(workflow, { secret });
  },
};

async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const collected: T[] = [];
  for await (const item of items) collected.push(item);
  return collected;
}

/** Collects the first `count` events, or fewer if the timeout elapses. */
async function firstEvents(
  client: Boomerang,
  { filter, ...options }: Json,
  count: number,
  timeoutMs: number,
): Promise<Event[]> {
  const signal = AbortSignal.timeout(timeoutMs);
  const events: Event[] = [];
  try {
    for await (const event of client.events(filter, { ...options, signal }))
      if (events.push(event) === count) break;
  } catch (error) {
    if (error !== signal.reason) throw error;
  }
  return events;
}

let node: TestServer;
before(async () => void (node = await startNode()));
after(() => node?.stop());

for (const file of readdirSync(SCENARIOS_DIR, { recursive: true, encoding: "utf8" }).filter(
  (file) => file.endsWith(".json"),
)) {
  const scenario = JSON.parse(readFileSync(join(SCENARIOS_DIR, file), "utf8"));
  test(`${file}: ${scenario.name}`, async () => {
    const cluster = file.startsWith("cluster/")
      ? await startCluster(3, "--shards", "1")
      : undefined;
    const url = cluster?.urls ?? [node.url];
    const inbox = new Inbox();
    const clients = {
      admin: new Boomerang(clientOptions(url)),
      wrong_password: new Boomerang({ ...clientOptions(url), password: "wrong" }),
      worker: new ScenarioWorker(url),
    };
    const receiver = await listen(inbox.receiver.node);
    const variables: Json = { receiver: receiver.url, secret: SECRET, unique: randomUUID() };
    try {
      for (const [number, step] of scenario.steps.entries()) {
        await (
          step.cluster ? cluster!.execute(step.cluster) : runStep(step, clients, inbox, variables)
        ).catch((error) => {
          throw new Error(`step ${number}, ${JSON.stringify(step)}: ${error.message}`);
        });
      }
      inbox.assertClean();
    } finally {
      await clients.worker.close();
      await receiver.stop();
      await cluster?.stop();
    }
  });
}

async function runStep(step: Json, clients: Json, inbox: Inbox, variables: Json): Promise<void> {
  if (step.reject) {
    inbox.rejectCount = step.reject;
    return;
  }
  const timeoutMs = toMillis(step.within ?? "0s");
  if (step.delivery)
    return assertMatches(
      substitute(step.delivery, variables),
      toApiJson(await inbox.next(timeoutMs)),
      "delivery",
    );
  const deadline = Date.now() + timeoutMs;
  let actual: Json;
  for (;;) {
    const { expect, problem } = substitute(step, variables);
    const client = clients[step.as ?? "admin"];
    const options = toSdkArgs(substitute(step.with ?? {}, variables));
    if (step.do === "events")
      actual = { expect: toApiJson(await firstEvents(client, options, expect.length, timeoutMs)) };
    else actual = await call(client, step.do, options);
    try {
      assert(problem || !actual.problem, `${step.do} failed: ${JSON.stringify(actual.problem)}`);
      assertMatches(
        problem ? { problem } : expect === undefined ? {} : { expect },
        actual,
        step.do,
      );
      break;
    } catch (error) {
      if (Date.now() > deadline) throw error;
      // Poll, because a node emits an attempt's event before the outcome is stored, and no event
      // signals that the outcome is readable.
      await sleep(50);
    }
  }
  for (const [name, path] of Object.entries<string>(step.save ?? {})) {
    variables[name] = path.split(".").reduce((value, part) => value[part], actual.expect);
  }
}

async function call(client: Boomerang | ScenarioWorker, method: string, args: Json): Promise<Json> {
  try {
    const workerMethod = camelCase(method) as keyof ScenarioWorker;
    const result =
      client instanceof ScenarioWorker ? client[workerMethod](args) : CALLS[method]!(client, args);
    return { expect: toApiJson(await result) };
  } catch (error) {
    if (error instanceof BoomerangError) return toApiJson(error);
    throw error;
  }
}

function camelCase(name: string): string {
  return name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
}

/** Converts a scenario's arguments from API names to SDK names. */
function toSdkArgs(wire: Json): Json {
  if (Array.isArray(wire)) return wire.map(toSdkArgs);
  if (wire === null || typeof wire !== "object") return wire;
  const entries = Object.entries<Json>(wire).map(([name, value]) => {
    if (name === "payload_base64") return ["payload", Buffer.from(value, "base64")];
    return [camelCase(name), ["payload", "labels"].includes(name) ? value : toSdkArgs(value)];
  });
  return Object.fromEntries(entries);
}

/** Converts an SDK result to JSON with API names. */
function toApiJson(value: Json): Json {
  if (Array.isArray(value)) return value.map(toApiJson);
  if (value instanceof Date) return value.toISOString();
  if (value instanceof BoomerangError) {
    return { problem: { ...value, field: (value as { field?: string }).field } };
  }
  if (value === null || typeof value !== "object") return value;
  const entries = Object.entries<Json>(
    value instanceof Delivery ? { ...value, payload: value.payload } : value,
  ).map(([name, member]) => {
    if (name === "payload" && member instanceof Uint8Array)
      return ["payload_base64", Buffer.from(member).toString("base64")];
    if (name === "kind" && "node" in value) return ["event", member];
    const isNested = [
      "lastAttempt",
      "settings",
      "resources",
      "timetable",
      "callback",
      "lastFailure",
      "overrides",
    ].includes(name);
    const needsConversion =
      name !== "payload" && (isNested || Array.isArray(member) || member instanceof Date);
    return [
      name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`),
      needsConversion ? toApiJson(member) : member,
    ];
  });
  return Object.fromEntries(entries);
}

function substitute(value: Json, variables: Json): Json {
  if (typeof value === "string")
    return value.replace(/(?<!\{)\{(\w+)\}/g, (_, name) => String(variables[name]));
  if (Array.isArray(value)) return value.map((item) => substitute(item, variables));
  if (value === null || typeof value !== "object") return value;
  return Object.fromEntries(
    Object.entries(value).map(([name, item]) => [name, substitute(item, variables)]),
  );
}

/** Asserts that `actual` matches `expected`, ignoring object fields that `expected` lacks. */
function assertMatches(expected: Json, actual: Json, path: string): void {
  if (expected?.contains && typeof actual === "string") {
    assert(
      actual.includes(expected.contains),
      `${path} is ${JSON.stringify(actual)}, expected ${JSON.stringify(expected)}`,
    );
  } else if (Array.isArray(expected) && Array.isArray(actual)) {
    assert.equal(
      actual.length,
      expected.length,
      `${path} has ${actual.length} items, expected ${expected.length}`,
    );
    expected.forEach((item, index) => assertMatches(item, actual[index], `${path}.${index}`));
  } else if (
    expected !== null &&
    typeof expected === "object" &&
    actual !== null &&
    typeof actual === "object"
  ) {
    for (const name of Object.keys(expected))
      assertMatches(expected[name], actual[name], `${path}.${name}`);
  } else {
    assert.equal(
      actual ?? null,
      expected,
      `${path} is ${JSON.stringify(actual)}, expected ${JSON.stringify(expected)}`,
    );
  }
}
