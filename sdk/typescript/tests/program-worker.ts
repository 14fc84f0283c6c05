// Runs the programs of sdk/scenarios/programs.py.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { App, type JobContext, JobFailure, StepFailed, defineJob } from "../src/node/index.js";

interface Response {
  id: number;
  fails: boolean;
  crashes: boolean;
}

const responses = new Map<number, (response: Response) => void>();
let nextId = 0;
createInterface({ input: process.stdin })
  .on("line", (line) => {
    const response: Response = JSON.parse(line);
    responses.get(response.id)!(response);
    responses.delete(response.id);
  })
  .on("close", () => process.exit());

const program = defineJob<{ run: number; actions: any[] }, unknown[]>("program");

class Attempt {
  #crashes = false;
  /** The outcomes in order, until a pause makes that depend on timing. */
  readonly #seen: string[] = [];
  #hasPaused = false;

  constructor(
    private readonly context: JobContext,
    private readonly number: number,
  ) {}

  async run(actions: any[]): Promise<unknown[]> {
    const values = [];
    for (const action of actions) {
      try {
        values.push((await this.#perform(action)) ?? null);
      } finally {
        const name = action.key ?? action.sleep ?? action.wait ?? action.call;
        if (name && !this.#hasPaused) this.#seen.push(name);
      }
      if (this.#crashes) throw new JobFailure("crashed", { permanent: true });
    }
    return values;
  }

  async #perform(action: any): Promise<unknown> {
    const { context } = this;
    if (action.try) {
      try {
        return await this.run(action.try);
      } catch (error) {
        if (this.#crashes) throw error;
        if (action.hides_error && error instanceof StepFailed)
          return ["caught", await this.run(action.catch)];
        return [
          `caught ${error instanceof StepFailed ? error.step : error}`,
          await this.run(action.catch),
        ];
      }
    }
    if (action.branches) {
      const branches = action.branches.map((branch: any[]) => this.run(branch));
      if (action.fails_fast) return Promise.all(branches);
      const results = await Promise.allSettled(branches);
      return results.map((result) => (result.status === "fulfilled" ? result.value : "rejected"));
    }
    if (action.step)
      return context.step(action.step, () => this.#request(action), {
        retry: action.attempts && { attempts: action.attempts, interval: "10ms" },
      });
    if (action.sleep) return context.sleep({ milliseconds: action.ms }, { name: action.sleep });
    if (action.wait)
      return (
        await context.wait(action.wait, { timeout: action.ms && { milliseconds: action.ms } })
      )?.payload;
    if (action.call) {
      const payloads = action.children.map((actions: any[]) => ({ run: this.number, actions }));
      const reorder = (items: any[]) => (context.job.claim % 2 ? items : items.reverse());
      const options = { name: action.call, timeout: context.job.timeout };
      return reorder(await context.callAll(program, reorder(payloads), options));
    }
    this.#hasPaused = true;
    return sleep(action.pause);
  }

  async #request({ key, permanent }: any): Promise<string> {
    const id = nextId++;
    console.log(
      JSON.stringify({
        id,
        run: this.number,
        key,
        job: this.context.job.id,
        token: this.context.token,
        seen: this.#seen,
      }),
    );
    const { fails, crashes } = await new Promise<Response>((resolve) => responses.set(id, resolve));
    this.#crashes ||= crashes;
    if (fails) throw permanent ? new JobFailure("declined", { permanent }) : new Error("declined");
    return key;
  }
}

const app = new App();
app.job(program, (context, { run, actions }) => new Attempt(context, run).run(actions));
const worker = app.worker({
  concurrency: 600,
  loadMax: 100,
  pollWait: "500ms",
  heartbeatInterval: `${process.env["HEARTBEAT_SECONDS"]}s`,
});
process.on("SIGTERM", () => worker.stop("0s"));
await worker.run();
