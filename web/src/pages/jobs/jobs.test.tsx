import { screen, within } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../../api/types";
import { navigate } from "../../lib/route";
import { clickButton, fillField, mockServer, renderWithSession } from "../../testing";
import { JobList } from "./JobList";
import { JobPage } from "./JobPage";
import { QueueForm } from "./forms";

test("the last attempt agrees with the job even if the list of attempts is older", async () => {
  const last_attempt = { attempt: 2, claim: 2, state: "succeeded" };
  mockServer({
    "GET v1/jobs/j1": () => ({ id: "j1", state: "succeeded", attempt: 2, last_attempt }),
    "GET v1/jobs/j1/attempts": () => ({
      attempts: [
        { ...last_attempt, state: "running" },
        { attempt: 1, claim: 1, state: "failed", stack: "at send()" },
      ],
    }),
  });
  renderWithSession(<JobPage id="j1" />);
  const table = within(await screen.findByRole("table", { name: "Attempts" }));
  table.getByText("succeeded");
  table.getByText("at send()");
  expect(table.queryByText("running")).toBeNull();
});

test.each([
  ["state=failed&queue=mail", "retry", "This will retry 2 jobs.", { state: "failed", queue: "mail" }, false],
  ["state=finished", "retry", "This will retry 2 failed jobs.", { finished: true }, true],
  ["", "cancel", "This will cancel 2 jobs.", {}, true],
])("a bulk change of jobs with the filter “%s” suggests %s", async (search, verb, text, filter, all) => {
  const requests = mockServer({ [`POST v1/jobs/${verb}`]: () => ({ state: "done", found: 2 }) });
  navigate(`#/jobs?${search}`);
  renderWithSession(<JobList />);
  await clickButton("Change all");
  await screen.findByText(text, { exact: false });
  expect(requests.at(-1)!.body).toEqual({ filter: { ...filter, label: [] }, all, dry_run: true });
});

test("clearing a queue's limit removes it", async () => {
  const requests = mockServer({ "PUT v1/queues/mail": () => ({}) });
  const settings = { lease: "30s", keep: "1d", rate_period: "1s", rate_limit: 5, max_length: 9, paused: false };
  renderWithSession(<QueueForm queue={{ name: "mail", settings } as Api["Queue"]} />);
  fillField("Rate limit", "");
  await clickButton("Edit");
  await screen.findByText("Saved.");
  expect(requests[0]!.body).toMatchObject({ rate_limit: 0, max_length: 9 });
  expect(requests[0]!.body).not.toHaveProperty("paused");
});
