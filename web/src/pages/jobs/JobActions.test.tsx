import { screen } from "@testing-library/react";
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
