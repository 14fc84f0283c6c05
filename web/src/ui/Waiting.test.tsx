import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../api/types";
import { buttonLabels, clickButton, mockServer, OPERATOR, renderWithSession } from "../testing";
import { Waiting, type WaitingItem } from "./Waiting";

const JOB: WaitingItem = { resource: "jobs", id: "j1", title: "mail", state: "queued", queue: "q", mayControl: true };

test.each<[Api["WaitingOn"], Partial<WaitingItem>, string[]]>([
  [{ reason: "due_time" }, { state: "scheduled" }, ["Run now"]],
  [{ reason: "due_time" }, { state: "scheduled", mayControl: false }, []],
  [{ reason: "due_time" }, { state: "waiting" }, ["Run now"]],
  [{ reason: "due_time" }, { resource: "runs", state: "running" }, []],
  [{ reason: "backoff" }, { state: "retrying" }, ["Retry now"]],
  [{ reason: "backoff" }, { resource: "tasks", isRecurring: true }, []],
  [{ reason: "paused" }, { resource: "runs", state: "paused" }, ["Resume run"]],
  [{ reason: "paused" }, { resource: "tasks", state: "scheduled" }, []],
  [{ reason: "paused", subject: "queue:q" }, {}, ["Resume queue"]],
  [{ reason: "paused", subject: "destination:crm" }, { resource: "tasks" }, ["Resume destination"]],
  [{ reason: "signal", subject: "signal:paid:1" }, {}, ["Send “paid:1”"]],
  [{ reason: "no_handler", subject: "queue:q" }, {}, ["#/queues/q"]],
  [{ reason: "concurrency", subject: "key:ann" }, {}, ["#/queues/q"]],
  [{ reason: "child", subject: "job:j2" }, {}, ["#/jobs/j2"]],
])("%j of %j offers %j", (cause, item, expected) => {
  renderWithSession(<Waiting cause={cause} item={{ ...JOB, ...item }} />, OPERATOR);
  const links = screen.queryAllByRole("link").map((link) => link.getAttribute("href"));
  expect([...buttonLabels(), ...links]).toEqual(expected);
});

test("resuming a key keeps its limits", async () => {
  const requests = mockServer({
    "GET v1/queues/q/keys": () => ({ keys: [{ key: "ann", overrides: { paused: true, concurrency: 0 } }] }),
    "PUT v1/queues/q/keys/ann": () => ({}),
  });
  renderWithSession(<Waiting cause={{ reason: "paused", subject: "key:ann" }} item={JOB} />, OPERATOR);
  await clickButton("Resume key");
  await screen.findByText("Resumed.");
  expect(requests.at(-1)!.body).toEqual({ paused: false, concurrency: 0 });
});
