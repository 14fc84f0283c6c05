// Apps for the tests of the job framework. Those of one file share a node with a virtual clock.
import assert from "node:assert/strict";
import { type TestContext, after } from "node:test";

import {
  App,
  type AppOptions,
  type AppWorkerOptions,
  Boomerang,
  type JobContext,
  type JobFailed,
  type LogEntry,
  type Worker,
  defineJob,
} from "../src/node/index.js";
import { startTestNode } from "../src/node/testing.js";
import { REGISTERED } from "../src/worker.js";
import { CLIENT_OPTIONS } from "./servers.js";

export const node = await startTestNode({ replay: false });
after(node.stop);
let queues = 0;

/** Creates an app with its own queue. `intercept` can replace the response to a request. */
export function setUp(
  t: TestContext,
  options: AppOptions = {},
  intercept = (_path: string, _body: any, send: () => Promise<Response>) => send(),
) {
  const queue = `queue-${++queues}`;
  const interceptor: typeof fetch = (url, request) =>
    intercept(new URL(String(url)).pathname, JSON.parse(String(request?.body ?? null)), () =>
      fetch(url, request),
    );
  const client = new Boomerang({ url: node.url, fetch: interceptor, ...CLIENT_OPTIONS });
  const app = new App({ client, ...options });
  const entries: LogEntry[] = [];
  const start = async (options: AppWorkerOptions = {}): Promise<Worker> => {
    const worker = app.worker({
      concurrency: 4,
      pollWait: "50ms",
      logger: (entry) => entries.push(entry),
      ...options,
    });
    const ended = worker.run();
    t.after(() => (worker.stop("0s"), ended));
    await worker[REGISTERED]();
    return worker;
  };
  /** Starts a worker and one job with this handler. */
  const run = async (handler: (context: JobContext) => unknown, options?: AppWorkerOptions) => {
    const main = defineJob<null, unknown>("main", {
      queue,
      retry: { attempts: 2, interval: "1ms" },
    });
    app.job(main, handler);
    await start(options);
    return app.enqueue(main, null);
  };
  return { app, queue, entries, start, run };
}

export const failsAtOnce = (pattern: RegExp) => (error: JobFailed) => {
  assert.match(error.message, pattern);
  assert.equal(error.job.attempt, 1, "the failure is permanent");
  return true;
};
