import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { navigate } from "../../lib/route";
import { errorResponse, mockServer, renderWithSession } from "../../testing";
import { SearchPage } from "./SearchPage";

test.each([
  ["failed", () => errorResponse(503, { detail: "overloaded" }), /search failed.*overloaded/],
  [
    "incomplete",
    () => ({ results: [], incomplete: [{ kind: "job", reason: "timeout" }] }),
    /incomplete.*Jobs: timeout/,
  ],
])("a %s search does not claim that nothing matches", async (_, respond, expected) => {
  mockServer({ "GET v1/search": respond });
  navigate("#/search?q=customer%3D17");
  renderWithSession(<SearchPage />);
  expect((await screen.findByRole("alert")).textContent).toMatch(expected);
  expect(screen.queryByText(/Nothing matches/)).toBeNull();
});
