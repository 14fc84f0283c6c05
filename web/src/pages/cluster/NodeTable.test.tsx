import { screen } from "@testing-library/react";
import { test } from "vitest";
import { mockServer, renderWithSession } from "../../testing";
import { NodeTable } from "./NodeTable";

test("a node shows the causes of its stall and corruption", async () => {
  const node = { id: 1, reachable: true, leads: 0, clock_ahead_us: 0, stall: "disk hangs", corruption: "bad checksum" };
  mockServer({ "GET v1/nodes": () => ({ nodes: [node] }) });
  renderWithSession(<NodeTable />);
  await screen.findByText("disk hangs");
  screen.getByText("bad checksum");
});
