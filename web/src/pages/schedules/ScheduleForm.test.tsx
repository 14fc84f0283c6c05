import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../../api/types";
import { fillField, mockServer, clickButton, SAMPLE_TASK, renderWithSession } from "../../testing";
import { ScheduleForm } from "./ScheduleForm";

const scheduleWith = (fields: object) => ({ name: "report", labels: {}, ...fields }) as Api["Schedule"];

test.each([
  ["callback", { callback: { url: "tcp://127.0.0.1:9", timeout: "5s" }, payload: "hello", content_type: "text/plain" }],
  [
    "job",
    {
      job: {
        queue: "reports",
        command: ["echo", "a b"],
        priority: 3,
        payload: { full: true },
        content_type: "application/json",
      },
    },
  ],
  ["workflow", { workflow: { name: "order", input: { id: 7 } } }],
])("the preview updates on input, and saving preserves the timing and the %s", async (_, target) => {
  const unedited = { every: "1h", phase: "5m", except_cron: "* * 1,2 * *; * * 9 * *", spread: "10s", ...target };
  const requests = mockServer({
    "POST v1/schedules/preview": ({ body }) => ({
      explanation: `about ${body.cron}`,
      instants: [{ due: "2030-01-01T00:00:00Z", dst: "shifted" }],
    }),
    "PUT v1/schedules/report": () => ({}),
  });
  renderWithSession(<ScheduleForm schedule={scheduleWith(unedited)} />);
  fillField("Cron", "30 2 * * *\n0 9 * * *");
  await screen.findByText("about 30 2 * * *; 0 9 * * *");
  screen.getByText("DST: shifted");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests.find(({ endpoint }) => endpoint.startsWith("PUT"))!.body).toMatchObject({
    ...unedited,
    cron: "30 2 * * *; 0 9 * * *",
  });
});

test("creating a schedule does not replace an existing one with the same name", async () => {
  mockServer({ "GET v1/schedules/report": () => SAMPLE_TASK });
  renderWithSession(<ScheduleForm />);
  fillField("Name", "report");
  fillField("Callback", "tcp://127.0.0.1:9");
  await clickButton("Create schedule");
  await screen.findByText(/already exists/);
});
