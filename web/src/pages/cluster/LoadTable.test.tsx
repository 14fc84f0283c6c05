import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { mockServer, renderWithSession } from "../../testing";
import { LoadTable } from "./LoadTable";

test("the busiest namespaces are shown, and the largest one even if it is idle", async () => {
  const namespaces = Array.from({ length: 15 }, (_, index) => ({
    namespace: `tenant-${index}`,
    requests_per_second: 14 - index,
    rejections_per_second: 0,
    deliveries_per_second: 0,
    failures_per_second: 0,
    tasks: 0,
    stored_bytes: index === 14 ? 2 ** 30 : 0,
  }));
  mockServer({ "GET v1/cluster/load": () => ({ namespaces, is_complete: true }) });
  renderWithSession(<LoadTable />);
  await screen.findByText("1 GiB");
  screen.getByText("tenant-9");
  expect(screen.queryByText("tenant-10")).toBeNull();
});
