import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { buttonLabels, clickButton, fillField, mockServer, renderWithSession } from "../../testing";
import { Sidebar } from "../../shell/Sidebar";
import { ApprovalList } from "./approvals";

const waitingFor = (id: string, may_decide: boolean) => ({
  id,
  workflow: "order",
  waiting_for: [
    { step: "paid", kind: "signal", may_decide: false },
    { step: "review", kind: "approval", may_decide },
  ],
});

test("the inbox counts and offers only the approvals that the user may decide", async () => {
  const requests = mockServer({
    "GET v1/runs": ({ query }) => ({
      runs: query.awaiting_approval ? [waitingFor("r1", true), waitingFor("r2", false)] : [],
    }),
    "GET v1/runs/r1/steps": () => ({ steps: [{ reason: "Ship it?" }] }),
    "POST v1/runs/r1/steps/review/approve": () => ({}),
  });
  renderWithSession(
    <>
      <Sidebar />
      <ApprovalList />
    </>,
  );
  await screen.findByText("Ship it?");
  await screen.findByRole("link", { name: "Approvals 1" });
  expect(buttonLabels()).toEqual(["Filter", "Approve", "Reject"]);
  await clickButton("Approve");
  fillField("Comment", "fine");
  await clickButton("Approve");
  await screen.findByText("Approved.");
  expect(requests.find(({ endpoint }) => endpoint.startsWith("POST"))!.body).toEqual({ comment: "fine" });
});
