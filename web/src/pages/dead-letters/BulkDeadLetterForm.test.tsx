import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { mockServer, clickButton, renderWithSession } from "../../testing";
import { BulkDeadLetterForm } from "./BulkDeadLetterForm";

test("a bulk replay waits for its change, and excludes dead letters created after the dry run", async () => {
  const requests = mockServer({
    "POST v1/dead-letters/replay": ({ body }) =>
      body.dry_run ? { state: "done", found: 2 } : { id: "b1", state: "running", done: 0 },
    "GET v1/bulk/b1": () => ({ state: "done", done: 2 }),
  });
  renderWithSession(<BulkDeadLetterForm filter={{ class: "timeout" }} />);
  await screen.findByText(/found 2 dead letters/);
  await clickButton("Replay all");
  await screen.findByText("Replayed 2 dead letters.");
  expect(requests[0]!.body.filter).toMatchObject({ class: "timeout", failed_before: expect.any(String) });
  expect(requests[1]!.body).toEqual({ filter: requests[0]!.body.filter });
});

test("a bulk replay reports the dead letters that were kept", async () => {
  mockServer({ "POST v1/dead-letters/replay": () => ({ state: "done", found: 2, done: 1, rejected: 1 }) });
  renderWithSession(<BulkDeadLetterForm filter={{}} />);
  await screen.findByText(/found 2 dead letters/);
  await clickButton("Replay all");
  await screen.findByText(/Replayed 1 dead letter. Kept 1 dead letter because/);
});
