import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../../api/types";
import { clickButton, fillField, mockServer, OPERATOR, renderWithSession } from "../../testing";
import { QueueCharts } from "./QueueCharts";
import { QueueForm } from "./QueueForm";
import { QueueKeys } from "./QueueKeys";
import { QueuePage } from "./QueuePage";

const COUNTS = { pending: 209, due: 9, due_estimated: false, running: 0, succeeded: 0, failed: 0, cancelled: 0 };
const MAIL: Api["Queue"] = { name: "mail", settings: {}, counts: COUNTS, workers: 1, missing_handlers: [] };

test("clearing a queue's limit removes it", async () => {
  const requests = mockServer({ "PUT v1/queues/mail": () => ({}) });
  const settings = { lease: "30s", keep: "1d", rate_period: "1s", rate_limit: 5, max_length: 9, paused: false };
  renderWithSession(<QueueForm queue={{ name: "mail", settings } as Api["Queue"]} />);
  fillField("Rate limit", "");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests[0]!.body).toMatchObject({ rate_limit: 0, max_length: 9 });
  expect(requests[0]!.body).not.toHaveProperty("paused");
});

test.each([
  [{ workers: 0 }, "no worker", "No active worker is registered for this queue."],
  [{ missing_handlers: ["send"] }, "no handler", "No active worker has the handler “send”."],
])("a queue with %o warns", async (fields, state, warning) => {
  mockServer({ "GET v1/queues/mail": () => ({ ...MAIL, ...fields }) });
  renderWithSession(<QueuePage id="mail" />);
  await screen.findByText(warning);
  screen.getByText(state);
  expect(screen.getByText("Not due").parentElement!.textContent).toContain("200");
});

test("pausing a key keeps its limits", async () => {
  const requests = mockServer({
    "GET v1/queues/mail/keys": () => ({
      keys: [{ key: "acme", pending: 9, running: 0, overrides: { concurrency: 2 } }],
    }),
    "PUT v1/queues/mail/keys/acme": () => ({}),
  });
  renderWithSession(<QueueKeys queue={MAIL} />, OPERATOR);
  await clickButton("Pause");
  await screen.findByText("Paused.");
  expect(requests.find(({ endpoint }) => endpoint.startsWith("PUT"))!.body).toEqual({ concurrency: 2, paused: true });
});

test("the mean waiting time is weighted by the jobs that started", async () => {
  const point = { at: Date.now(), due: 0, pending: 0, submitted: 0, succeeded: 0, failed: 0, failed_attempts: 0 };
  const points = [
    { ...point, started: 1, wait_mean: "1m40s" },
    { ...point, started: 0 },
    { ...point, started: 9, wait_mean: "0s" },
  ];
  mockServer({ "GET v1/queues/mail/history": () => ({ interval: "1m", points }) });
  renderWithSession(<QueueCharts name="mail" />);
  await screen.findByText("10 s on average");
});
