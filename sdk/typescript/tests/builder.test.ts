import assert from "node:assert/strict";
import { test } from "node:test";

import { Workflow } from "../src/index.js";

test("builder serializes references, durations and handlers", () => {
  const [flow, handler] = [new Workflow("ship", { timeout: { seconds: 60 } }), () => 1];
  const price = flow.step("price", {
    handler,
    payload: flow.input("items"),
    retry: { attempts: 2, intervalMax: { seconds: 2 } },
  });
  flow.step("more", {
    after: [price],
    children: price.output("extra"),
    templates: { giftWrap: { sleepUntil: "{{item}}" } },
  });
  flow.finally({ workflow: "close", input: 0.5 });
  assert.deepEqual(flow.handlers, { "ship.price": handler });
  assert.deepEqual(flow.definition, {
    timeout: "1m",
    steps: [
      {
        id: "price",
        handler: "ship.price",
        payload: "{{input.items}}",
        retry: { attempts: 2, interval_max: "2s" },
      },
      {
        id: "more",
        after: ["price"],
        children: "{{steps.price.output.extra}}",
        templates: { giftWrap: { sleep_until: "{{item}}" } },
      },
    ],
    finally: { workflow: "close", input: 0.5 },
  });
});

test("a compensation registers its handler", () => {
  const [flow, handler] = [new Workflow("ship"), () => 1];
  flow.step("charge", { handler: "charge", compensate: { handler, includeFailed: true } });
  assert.deepEqual(flow.handlers, { "ship.charge.compensate": handler });
  const compensate = { handler: "ship.charge.compensate", include_failed: true };
  assert.deepEqual(flow.definition.steps, [{ id: "charge", handler: "charge", compensate }]);
});

test("a renamed step keeps its handler names", () => {
  const flow = new Workflow("trial");
  const handler = () => 1;
  flow.step("nudge", { originalId: "remind", handler, compensate: { handler } });
  assert.deepEqual(flow.handlers, { "trial.remind": handler, "trial.remind.compensate": handler });
  assert.deepEqual(flow.definition.steps, [
    { id: "nudge", handler: "trial.remind", compensate: { handler: "trial.remind.compensate" } },
  ]);
  assert.throws(() => flow.step("remind", { handler: () => 2 }), /trial\.remind/);
});
