import { fireEvent, render, screen, waitFor } from "@testing-library/react";
import { expect, test } from "vitest";
import { QueryClientProvider } from "@tanstack/react-query";
import { cache, refresh } from "../api/queries";
import { go } from "../lib/route";
import { enter, fakeNode, press, refusal, SAMPLE_TASK, sessionWith } from "../testing";
import { App } from "./App";

const start = () =>
  render(
    <QueryClientProvider client={cache}>
      <App />
    </QueryClientProvider>,
  );

test("a login leads to the page that was asked for, and the end of the session back to the login", async () => {
  let known = false;
  const session = () => (known ? sessionWith() : refusal(401, { detail: "Wrong password" }));
  fakeNode({
    "GET v1/session": session,
    "POST v1/session": ({ body }) => {
      known = body.password === "right";
      return session();
    },
  });
  history.replaceState(null, "", "?login_error=__proto__");
  go("#/jobs");
  start();
  await screen.findByLabelText("Client");
  enter("Client", "ann");
  enter("Password", "wrong");
  await press("Log in");
  await screen.findByText("Wrong password");
  enter("Password", "right");
  await press("Log in");
  await screen.findByRole("heading", { name: "Jobs" });
  expect(screen.queryByRole("link", { name: "Cluster" })).toBeNull();

  known = false;
  refresh();
  await screen.findByText(/session has ended/);
});

test("single sign-on is offered only if the node has it, and leads back to the page that was asked for", async () => {
  let oidc = true;
  fakeNode({ "GET v1/session": () => refusal(401), "GET v1/login": () => ({ oidc }) });
  go("#/jobs?queue=mail&state=failed");
  start();
  const link = await screen.findByRole("link", { name: "Single sign-on" });
  // Relative, so that it works behind a path prefix.
  expect(link.getAttribute("href")).toBe("v1/login/oidc?to=%2Fjobs%3Fqueue%3Dmail%26state%3Dfailed");

  oidc = false;
  await cache.invalidateQueries({ queryKey: ["v1/login"] });
  await waitFor(() => expect(screen.queryByRole("link", { name: "Single sign-on" })).toBeNull());
  screen.getByRole("button", { name: "Log in" });
});

test("Ctrl-K finds a task by its name", async () => {
  fakeNode({ "GET v1/session": () => sessionWith(), "GET v1/tasks": () => ({ tasks: [SAMPLE_TASK] }) });
  start();
  await waitFor(() => {
    fireEvent.keyDown(window, { key: "k", ctrlKey: true });
    enter("Find anything", "repo");
  });
  await screen.findByText("report");
  fireEvent.keyDown(document.querySelector("dialog input")!, { key: "Enter" });
  expect(location.hash).toBe("#/tasks/t1");
});
