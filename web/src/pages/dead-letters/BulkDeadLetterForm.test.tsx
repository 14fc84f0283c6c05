import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { mockServer, clickButton, renderWithSession } from "../../testing";
import { BulkDeadLetterForm, type DeadLetterFilter } from "./BulkDeadLetterForm";

test("a bulk replay covers all pages and excludes dead letters created after the dry run", async () => {
  const requests = mockServer({
    "POST v1/dead-letters/replay": ({ body }) => ({
      replayed: [{ task: "t" }],
      next: (body.filter as DeadLetterFilter).cursor ? null : "more",
    }),
  });
  renderWithSession(<BulkDeadLetterForm filter={{ class: "timeout" }} />);
  await screen.findByText(/found 2 dead letters/);
  await clickButton("Replay all");
  await screen.findByText("Replayed 2 dead letters.");
  expect(requests.map(({ body }) => body.dry_run)).toEqual([true, true, false, false]);
  expect(requests[0]!.body.filter).toMatchObject({ class: "timeout", failed_before: expect.any(String) });
  expect(requests[2]!.body.filter).toEqual(requests[0]!.body.filter);
});

test("a bulk replay counts jobs, and reports the dead letters that were kept", async () => {
  mockServer({ "POST v1/dead-letters/replay": () => ({ replayed: [{ job: "j" }, { error: "the key is held" }] }) });
  renderWithSession(<BulkDeadLetterForm filter={{}} />);
  await screen.findByText(/found 2 dead letters/);
  await clickButton("Replay all");
  await screen.findByText(/Replayed 1 dead letter. Kept 1 dead letter. First error: the key is held/);
});
