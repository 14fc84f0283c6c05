import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { navigate } from "../../lib/route";
import { buttonLabels, mockServer, renderWithSession } from "../../testing";
import { RunPage } from "./RunPage";

const STEP = { id: "review", kind: "approval", state: "waiting", after: [], attempts: 0, children: 0, finally: false };
const ACTIONS = /^(Send signal|Pause|Cancel|Retry|Approve|Reject)/;

// The session's client is "ann".
const STARTED_BY_CALLER = { client: "ann", may_cancel: false, may_signal: false, may_control: false };
const OWNED_BY_CALLER = { client: "bob", may_cancel: true, may_signal: true, may_control: true };

test.each([
  ["the client that started the run", STARTED_BY_CALLER, false, []],
  ["the starting client with cancel permission", { ...STARTED_BY_CALLER, may_cancel: true }, false, ["Cancel"]],
  ["the starting client with signal permission", { ...STARTED_BY_CALLER, may_signal: true }, false, ["Send signal"]],
  ["the starting client as an approver", STARTED_BY_CALLER, true, ["Approve", "Reject"]],
  ["the starting client after a failure", { ...STARTED_BY_CALLER, may_cancel: true, state: "failed" }, false, []],
  ["the workflow's owner", OWNED_BY_CALLER, false, ["Send signal", "Pause", "Cancel", "Cancel step"]],
  [
    "the workflow's owner after a failure",
    { ...OWNED_BY_CALLER, state: "failed" },
    false,
    ["Retry", "Retry from here"],
  ],
])("actions on a run for %s", async (_, run, may_decide, expectedButtons) => {
  mockServer({
    "GET v1/runs/r1": () => ({
      id: "r1",
      workflow: "order",
      version: 1,
      state: "running",
      steps: {},
      waiting_for: [],
      ...run,
    }),
    "GET v1/runs/r1/steps": ({ query }) => ({ steps: query.step ? [{ ...STEP, may_decide }] : [] }),
  });
  navigate("#/runs/r1?step=review");
  renderWithSession(<RunPage id="r1" />);
  await screen.findByText("approval");
  expect(buttonLabels().filter((label) => ACTIONS.test(label))).toEqual(expectedButtons);
});
