import { fireEvent, screen } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../../api/types";
import { buttonLabels, renderWithSession } from "../../testing";
import { JobActions } from "./JobActions";

// The session's client is "ann".
test.each([
  ["the client that started the run", { client: "ann", may_control: false }, []],
  ["the workflow's owner", { client: "bob", may_control: true }, ["Cancel"]],
])("actions on a step's job for %s", (_, job, expectedButtons) => {
  renderWithSession(<JobActions job={{ id: "j1", state: "queued", ...job } as Api["Job"]} />);
  expect(buttonLabels()).toEqual(expectedButtons);
});

test("a step's failed job links to its run instead of offering a retry", () => {
  renderWithSession(<JobActions job={{ id: "j1", state: "failed", run: "r1", may_control: true } as Api["Job"]} />);
  expect(buttonLabels()).toEqual([]);
  expect(screen.getByRole("link").getAttribute("href")).toBe("#/runs/r1");
});

test.each([false, true])("a retry warns if the job's steps may be undone: %s", async (may_be_undone) => {
  const job = { id: "j1", state: "failed", may_control: true, may_be_undone };
  renderWithSession(<JobActions job={job as Api["Job"]} />);
  fireEvent.click(screen.getByRole("button", { name: "Retry" }));
  expect((await screen.findByRole("dialog")).textContent.includes("undone")).toBe(may_be_undone);
});
