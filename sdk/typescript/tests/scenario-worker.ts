// The worker and handler that scenarios control. See sdk/scenarios/README.md.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { z } from "zod";

import { authorization } from "../src/credentials.js";
import {
  App,
  Boomerang,
  ChildFailed,
  InvalidSignal,
  type Job,
  type JobContext,
  JobFailure,
  JobRelease,
  type Lease,
  defineJob,
  defineSignal,
} from "../src/node/index.js";
import type { Worker, WorkerOptions } from "../src/worker.js";
import { Monitor } from "../src/waiting.js";
import { ADMIN, PASSWORD, TIMEOUT_MS } from "./servers.js";

const stepsJob = defineJob<any[], unknown[]>("steps");

interface NetworkFaults {
  cut?: boolean;
  lagMs?: number;
  lose?: string[];
}

/** Only the clients of a cluster hedge, because its scenarios test failover. */
export const clientOptions = (url: string[]) => ({
  ...ADMIN,
  url,
  ...(url.length > 1 && { hedgeDelay: "400ms" }),
});

export class ScenarioWorker {
  readonly #messages: string[] = [];
  readonly #monitor = new Monitor();
  readonly #openGates = new Set<string>();
  #network: NetworkFaults = {};
  #worker: Worker | undefined;
  #running: Promise<void> | undefined;

  constructor(private readonly urls: string[]) {}

  start({ password = PASSWORD, ...options }: WorkerOptions & { password?: string }): void {
    // Network faults are injected through `fetch`. A cluster has real faults, so there the worker
    // uses the built-in transport.
    const client = new Boomerang({
      ...clientOptions(this.urls),
      password,
      fetch: this.urls.length > 1 ? undefined : this.#fetch,
    });
    const app = new App(client);
    app.job(stepsJob, async (context, actions) => {
      const values: unknown[] = [];
      for (const action of actions) {
        if (!action.claim || action.claim === context.job.claim)
          values.push((await this.#takeStep(context, action)) ?? null);
      }
      return values;
    });
    this.#worker = app.worker({
      handlers: { act: this.#act },
      loadMax: 100,
      pollWait: "100ms",
      logger: () => {},
      ...options,
    });
    this.#running = this.#worker.run();
    this.#running.catch(() => {});
  }

  stop({ grace }: { grace: string }): void {
    this.#worker?.stop(grace);
  }

  async ended(): Promise<void> {
    assert(
      !(await Promise.race([this.#running, sleep(TIMEOUT_MS, true, { ref: false })])),
      "the worker did not exit",
    );
  }

  async nextMessage(): Promise<string | undefined> {
    await this.#monitor.until(() => this.#messages.length, performance.now() + TIMEOUT_MS);
    return this.#messages.shift();
  }

  open({ gate }: { gate: string }): void {
    this.#openGates.add(gate);
    this.#monitor.notifyAll();
  }

  network(network: NetworkFaults): void {
    this.#network = network;
  }

  async close(): Promise<void> {
    this.network({});
    this.stop({ grace: "0s" });
    await this.#running?.catch(() => {});
  }

  readonly #fetch: typeof fetch = async (url, request) => {
    const { cut, lagMs = 0, lose = [] } = this.#network;
    const index = lose.indexOf(String(url).split("/").at(-1)!);
    if (index >= 0) lose.splice(index, 1);
    if (index >= 0 || cut) throw new TypeError("network fault injected by the scenario");
    return sleep(lagMs, await fetch(url, request));
  };

  #record(text: string | undefined): void {
    if (text) this.#messages.push(text);
    this.#monitor.notifyAll();
  }

  async #takeStep(
    { job, signal, step, sleep, wait, call, callAll, snooze }: JobContext,
    action: any,
  ): Promise<unknown> {
    if (action.outlast) {
      const outlast = async () => {
        if (job.claim !== 1) return action.outlast;
        if (!signal.aborted)
          await new Promise((resolve) => signal.addEventListener("abort", resolve));
        if (action.fails) throw new Error("aborted");
        return action.outlast;
      };
      return step(action.outlast, outlast).catch(() => "caught");
    }
    if (action.overdue_ms) {
      await sleep({ milliseconds: -action.overdue_ms });
      return wait("never", { timeout: { milliseconds: -action.overdue_ms } });
    }
    if (action.step) {
      const value = await step(action.step, () => {
        this.#record(action.step);
        return action.times ? action.returns.repeat(action.times) : action.returns;
      });
      return action.times ? value.length : value;
    }
    if (action.steps)
      return Promise.all(action.steps.map((name: string) => step(name, () => name)));
    if (action.join) {
      const failAtFirst = (name: string) => {
        if (job.claim === 1) throw new JobFailure("declined", { permanent: true });
        return name;
      };
      const outcomes = await Promise.all(
        action.join.map((name: string) => step(name, () => failAtFirst(name)).catch((e) => e)),
      );
      await step("clean up", () => 1);
      const errors = outcomes.filter((outcome) => outcome instanceof Error);
      if (!errors.length) return outcomes;
      const wrap = (cause: Error) => new Error("wrapped", { cause });
      throw action.wraps ? wrap(wrap(new AggregateError(errors))) : new AggregateError(errors);
    }
    while (action.wait_for_number) {
      try {
        return (await wait(defineSignal(action.wait_for_number, { payload: z.int() }))).payload;
      } catch (error) {
        if (!(action.catch && error instanceof InvalidSignal)) throw error;
      }
    }
    if (action.number) return step(action.number, () => 1, { result: z.int() });
    if (action.sleep) return sleep(action.sleep);
    if (action.wait) return wait(action.wait, { timeout: action.timeout });
    if (action.call_all) {
      const payloads = (job.claim === 1 && action.at_first) || action.call_all;
      return callAll(stepsJob, payloads, { queue: job.queue });
    }
    if (action.snooze) snooze(action.snooze);
    if (action.fail) throw new JobFailure(action.fail, { permanent: action.permanent });
    try {
      return await call(stepsJob, action.call, { queue: job.queue });
    } catch (error) {
      if (action.catch && error instanceof ChildFailed) return "caught";
      throw error;
    }
  }

  readonly #act = async (job: Job, lease: Lease) => {
    let result: unknown;
    try {
      for (const action of job.payload) {
        if (action.claim && action.claim !== job.claim) continue;
        const value = (name: string) =>
          action.times ? action[name].repeat(action.times) : action[name];
        this.#record(action.message);
        if (action.log) lease.log(value("log"));
        if (action.progress) lease.progress(value("progress"));
        if (action.result) result = value("result");
        if (action.stderr) lease.log(action.stderr, { stderr: true });
        if (action.describe) result = [job.correlationId, job.traceparent, job.progress];
        if (action.post) {
          const headers = {
            "Content-Type": "application/json",
            ...authorization({ client: "admin", password: PASSWORD }),
          };
          const body = JSON.stringify({ token: lease.token });
          assert(
            (
              await fetch(this.urls[0] + action.post.replace("JOB", job.id), {
                method: "POST",
                headers,
                body,
              })
            ).ok,
          );
        }
        for (let slept = 0; slept < action.sleep_ms; slept += 10) {
          assert(
            lease.remainingMs <= action.remaining_ms_max,
            `lease.remainingMs is too high: ${lease.remainingMs} ms`,
          );
          await lease.sleep("10ms");
        }
        if (action.gate) {
          lease.signal.addEventListener("abort", () => this.#monitor.notifyAll());
          await this.#monitor.until(
            () => this.#openGates.has(action.gate) || lease.signal.aborted,
            Infinity,
          );
          if (!this.#openGates.has(action.gate)) lease.signal.throwIfAborted();
        }
        if (action.fail)
          throw new JobFailure(action.fail, { permanent: action.permanent, delay: action.delay });
        if (action.release)
          throw new JobRelease(action.release, { delay: action.delay, scope: action.scope });
        if (action.throw) throw new TypeError(action.throw);
      }
    } finally {
      this.#record(lease.stopped);
    }
    return result;
  };
}
