import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../../api/types";
import { enter, fakeNode, press, SAMPLE_TASK, show } from "../../testing";
import { ScheduleForm } from "./ScheduleForm";

test("the preview follows what is typed, and saving keeps the rest", async () => {
  const timetable = { every: [{ interval: "1h", phase: "5m" }], except_cron: ["* * 1,2 * *"], spread: "10s" };
  const sent = fakeNode({
    "POST v1/schedules/preview": ({ body }) => ({
      explanation: `about ${(body.timetable as Api["Timetable"]).cron}`,
      instants: [{ due: 0, dst: "shifted" }],
    }),
    "PUT v1/schedules/report": () => ({}),
  });
  show(<ScheduleForm task={{ ...SAMPLE_TASK, timetable }} />);
  enter("Cron", "30 2 * * *");
  await screen.findByText("about 30 2 * * *");
  screen.getByText("DST: shifted");
  await press("Edit");
  await screen.findByText("Saved.");
  expect(sent.find(({ to }) => to.startsWith("PUT"))!.body).toMatchObject({
    payload: "hello",
    timetable: { ...timetable, cron: ["30 2 * * *"] },
  });
});

test("a new schedule does not replace one of its name", async () => {
  fakeNode({ "GET v1/schedules/report": () => SAMPLE_TASK });
  show(<ScheduleForm />);
  enter("Name", "report");
  await press("Create schedule");
  await screen.findByText(/exists already/);
});
