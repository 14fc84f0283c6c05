import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { navigate } from "../../lib/route";
import {
  fillField,
  mockServer,
  OPERATOR,
  clickButton,
  buttonLabels,
  SAMPLE_TASK,
  sessionWith,
  renderWithSession,
} from "../../testing";
import { TaskActions } from "./TaskActions";
import { TaskList } from "./TaskList";
import { TaskPage } from "./TaskPage";
import { EditTask, CreateTask } from "./forms";

test("a producer gets no actions on another client's task", () => {
  renderWithSession(<TaskActions task={{ ...SAMPLE_TASK, client: "bob" }} />);
  expect(screen.queryAllByRole("button")).toEqual([]);
});

test("cancelling requires confirmation and reports an attempt that may be in flight", async () => {
  const requests = mockServer({
    "POST v1/tasks/t1/cancel": () => ({ state: "cancelled", in_flight: true, attempt: 2 }),
  });
  renderWithSession(<TaskActions task={SAMPLE_TASK} />);
  await clickButton("Cancel");
  expect(requests).toEqual([]);
  await clickButton("Yes, cancel it");
  await screen.findByText(/attempt 2 may be in flight/);
});

test("an edit sends only changed fields with If-Match, and can be undone", async () => {
  const requests = mockServer({ "PATCH v1/tasks/t1": () => ({ version: 4 }) });
  renderWithSession(<EditTask task={SAMPLE_TASK} />);
  fillField("Payload", "é");
  await clickButton("Save");
  (await screen.findByText("Undo")).click();
  await screen.findByText("Undone.");
  expect(requests.map(({ headers, body }) => [headers["If-Match"], body])).toEqual([
    ['"v3"', { payload_base64: "w6k=", content_type: "text/plain" }],
    ['"v4"', { payload: "hello", content_type: "text/plain" }],
  ]);
});

test.each([
  ["an operator", OPERATOR],
  ["an operator that is also a producer", sessionWith({ read: "all", change: "all" })],
])("%s can edit another client's task, but not its payload or callback", async (_, session) => {
  const requests = mockServer({ "PATCH v1/tasks/t1": () => ({ version: 4 }) });
  renderWithSession(<EditTask task={{ ...SAMPLE_TASK, client: "bob" }} />, session);
  expect([...document.querySelectorAll("[name]")].map((field) => field.getAttribute("name"))).toEqual([
    "due",
    "retry.attempts",
  ]);
  fillField("Attempts", "5");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests.map(({ body }) => body)).toEqual([{ retry: { attempts: 5 } }]);
});

test("retrying a creation after no response reuses the idempotency key", async () => {
  const requests: ReturnType<typeof mockServer> = mockServer({
    "POST v1/tasks": () => (requests.length === 1 ? Promise.reject(new TypeError()) : { id: "t1" }),
  });
  renderWithSession(<CreateTask />);
  await clickButton("Create task");
  await screen.findByText(/may or may not/);
  await clickButton("Create task");
  await screen.findByText("Created the task.");
  expect(requests[1]!.headers["Idempotency-Key"]).toMatch(requests[0]!.headers["Idempotency-Key"]!);
});

test("a bulk change starts with a dry run and uses the filter in the URL", async () => {
  const requests = mockServer({ "POST v1/tasks/pause": () => ({ state: "done", found: 1200 }) });
  navigate("#/tasks?label=a%3Db&client=ann");
  renderWithSession(<TaskList />);
  await clickButton("Change all");
  expect(document.querySelector("dialog .primary")).toHaveProperty("disabled", true);
  await screen.findByText("This will pause 1,200 tasks.");
  await clickButton("Change all");
  await screen.findByText("The bulk change has started.");
  const filter = { label: ["a=b"], client: "ann" };
  expect(requests.filter(({ endpoint }) => endpoint.startsWith("POST")).map(({ body }) => body)).toEqual([
    { filter, all: false, dry_run: true },
    { filter, all: false },
  ]);
});

test.each([
  ["succeeded", []],
  ["cancelled", []],
  ["failed", ["Retry"]],
] as const)("actions on a %s task", (state, expectedButtons) => {
  renderWithSession(<TaskActions task={{ ...SAMPLE_TASK, state }} />);
  expect(buttonLabels()).toEqual(expectedButtons);
});

test.each([
  ["name=order-1", { name: "order-1" }],
  ["name=order-*", { name_prefix: "order-" }],
  ["state=finished&key=k", { finished: "true", key: "k" }],
])("the list sends the filter %s", async (search, expected) => {
  const requests = mockServer({ "GET v1/tasks": () => ({ tasks: [SAMPLE_TASK] }) });
  navigate(`#/tasks?${search}`);
  renderWithSession(<TaskList />);
  await screen.findByText("report");
  expect(requests[0]!.query).toEqual({ ...expected, limit: "50" });
});

test("clearing the URL for dead letters removes it", async () => {
  const requests = mockServer({ "PATCH v1/tasks/t1": () => ({ version: 4 }) });
  renderWithSession(<EditTask task={{ ...SAMPLE_TASK, dead_letters: "tcp://127.0.0.1:8" }} />);
  fillField("Copy dead letters to", "");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests.map(({ body }) => body)).toEqual([{ dead_letters: "" }]);
});

test("changing a callback does not silently drop its headers", async () => {
  const requests = mockServer({ "PATCH v1/tasks/t1": () => ({ version: 4 }) });
  const callback = { destination: "crm", path: "/orders", header_names: ["x-shop"], timeout: "5s" };
  renderWithSession(<EditTask task={{ ...SAMPLE_TASK, callback }} />);
  fillField("Method", "PUT");
  await clickButton("Save");
  await screen.findByText(/“x-shop” has no value/);
  fillField("Headers", "x-shop: a: b");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests.map(({ body }) => body)).toEqual([
    { callback: { url: "destination://crm/orders", method: "PUT", headers: { "x-shop": "a: b" }, timeout: "5s" } },
  ]);
});

test("a failed task shows the HTTP status and response body of its attempts", async () => {
  mockServer({
    "GET v1/tasks/t1": () => ({ ...SAMPLE_TASK, state: "failed" }),
    "GET v1/tasks/t1/attempts": () => ({
      attempts: [{ attempt: 1, state: "failed", http_status: 503, response_body: "deploying" }],
    }),
  });
  renderWithSession(<TaskPage id="t1" />);
  await screen.findByText("deploying");
  screen.getByText("503");
  expect(buttonLabels()).toEqual(["Retry"]);
});
