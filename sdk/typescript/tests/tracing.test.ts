// Tests of trace context propagation, using the OpenTelemetry SDK and a real node.
import assert from "node:assert/strict";
import { after, test } from "node:test";

import * as opentelemetry from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";

import { Boomerang, Receiver, Worker } from "../src/node/index.js";
import { ADMIN, listen, startNode } from "./servers.js";

const SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

new NodeTracerProvider().register();
const tracer = opentelemetry.trace.getTracer("test");
const node = await startNode();
after(node.stop);
const boomerang = new Boomerang({ url: node.url, ...ADMIN, opentelemetry });

const activeTraceId = () => opentelemetry.trace.getActiveSpan()?.spanContext().traceId;

test("a job handler continues the trace of its own job", async (t) => {
  const worker = new Worker(
    boomerang,
    { "": async () => (await Promise.resolve(), activeTraceId() ?? "none") },
    { pollWait: "100ms" },
  );
  const running = worker.run();
  t.after(() => (worker.stop(), running));
  const [traceId, traced] = await tracer.startActiveSpan(
    "submit",
    async () => [activeTraceId(), await boomerang.createJob({})] as const,
  );
  const untraced = await boomerang.createJob({});

  assert.ok(traceId);
  assert.equal((await boomerang.waitForJob(traced.id)).result, traceId);
  assert.equal((await boomerang.waitForJob(untraced.id)).result, "none");
});

test("concurrent calls keep their own traces", async () => {
  const submit = async () => ({
    traceId: activeTraceId(),
    ...(await boomerang.createJob({ queue: "concurrent" })),
  });
  const traced = () => tracer.startActiveSpan("submit", () => Promise.all([submit(), submit()]));
  for (const { id, traceId } of (
    await Promise.all([traced(), submit(), traced(), submit()])
  ).flat()) {
    assert.equal((await boomerang.getJob(id)).traceparent?.split("-")[1], traceId);
  }
});

test("a webhook handler continues the trace of the task", async (t) => {
  let deliver!: (traceId: string | undefined) => void;
  const delivered = new Promise((resolve) => (deliver = resolve));
  const server = await listen(
    new Receiver(() => deliver(activeTraceId()), { secrets: SECRET, opentelemetry }).node,
  );
  t.after(server.stop);
  const traceId = await tracer.startActiveSpan("schedule", async () => {
    await boomerang.createTask({ delay: "1ms", callback: { url: server.url, secret: SECRET } });
    return activeTraceId();
  });

  assert.ok(traceId);
  assert.equal(await delivered, traceId);
});
