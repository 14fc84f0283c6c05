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
