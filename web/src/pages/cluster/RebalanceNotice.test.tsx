import { screen } from "@testing-library/react";
import { test } from "vitest";
import { clickButton, mockServer, renderWithSession } from "../../testing";
import { RebalanceNotice } from "./RebalanceNotice";

test("a rebalance shows its progress and its problem, and can be cancelled", async () => {
  let status = { state: "moving", slots_moved: 256, slots_left: 512, problem: "shard 5 has no leader" };
  mockServer({
    "GET v1/cluster/rebalance": () => status,
    "POST v1/cluster/rebalance/cancel": () => (status = { ...status, state: "cancelled", problem: "" }),
  });
  renderWithSession(<RebalanceNotice />);
  await screen.findByText("256 of 768");
  screen.getByText("shard 5 has no leader");
  await clickButton("Cancel rebalance");
  await screen.findByText(/was cancelled/);
});
