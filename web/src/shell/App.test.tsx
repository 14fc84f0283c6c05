import { fireEvent, render, screen, waitFor } from "@testing-library/react";
import { expect, test } from "vitest";
import { QueryClientProvider } from "@tanstack/react-query";
import { cache, refresh } from "../api/queries";
import { navigate } from "../lib/route";
import { fillField, mockServer, clickButton, errorResponse, sessionWith } from "../testing";
import { App } from "./App";

const renderApp = () =>
  render(
    <QueryClientProvider client={cache}>
      <App />
    </QueryClientProvider>,
  );

test("login opens the requested page, and session expiry returns to the login page", async () => {
  let authenticated = false;
  const session = () => (authenticated ? sessionWith() : errorResponse(401, { detail: "Wrong password" }));
  mockServer({
    "GET v1/session": session,
    "POST v1/session": ({ body }) => {
      authenticated = body.password === "right";
      return session();
    },
  });
  history.replaceState(null, "", "?login_error=__proto__");
  navigate("#/jobs");
  renderApp();
  await screen.findByLabelText("Client");
  fillField("Client", "ann");
  fillField("Password", "wrong");
  await clickButton("Log in");
  await screen.findByText("Wrong password");
  fillField("Password", "right");
  await clickButton("Log in");
  await screen.findByRole("heading", { name: "Jobs" });
  expect(screen.queryByRole("link", { name: "Cluster" })).toBeNull();

  authenticated = false;
  refresh();
  await screen.findByText(/session has ended/);
});

test("single sign-on appears only if configured, and returns to the requested page", async () => {
  let oidc = true;
  mockServer({ "GET v1/session": () => errorResponse(401), "GET v1/login": () => ({ oidc }) });
  navigate("#/jobs?queue=mail&state=failed");
  renderApp();
  const link = await screen.findByRole("link", { name: "Single sign-on" });
  // The link must be relative to work behind a path prefix.
  expect(link.getAttribute("href")).toBe("v1/login/oidc?to=%2Fjobs%3Fqueue%3Dmail%26state%3Dfailed");

  oidc = false;
  await cache.invalidateQueries({ queryKey: ["v1/login"] });
  await waitFor(() => expect(screen.queryByRole("link", { name: "Single sign-on" })).toBeNull());
  screen.getByRole("button", { name: "Log in" });
});

async function searchInPalette(respond: () => unknown) {
  mockServer({ "GET v1/session": () => sessionWith(), "GET v1/search": respond });
  renderApp();
  await waitFor(() => {
    fireEvent.keyDown(window, { key: "k", ctrlKey: true });
    fillField("Find anything", "order-17");
  });
}

test("Ctrl-K opens a finished run by its key", async () => {
  const results = [{ kind: "run", id: "r1", key: "order-17", state: "succeeded" }];
  await searchInPalette(() => ({ results, incomplete: [] }));
  await screen.findByText("succeeded");
  fireEvent.keyDown(document.querySelector("dialog input")!, { key: "Enter" });
  expect(location.hash).toBe("#/runs/r1");
});

test("Ctrl-K reports a failed search", async () => {
  await searchInPalette(() => errorResponse(503, { detail: "The node is overloaded." }));
  await screen.findByText(/dead letters: The node is overloaded/);
});
