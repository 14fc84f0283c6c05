import { fireEvent, render, screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { Table } from "./Table";

test("under the pointer rows change in place, and move only when it leaves", () => {
  const table = (...rows: string[]) => (
    <Table label="rows" rows={rows} rowKey={(row) => row[0]!} columns={[["row", (row) => row]]} actions={() => "!"} />
  );
  const shown = () =>
    screen
      .getAllByRole("row")
      .slice(1)
      .map((row) => row.textContent);
  const { rerender } = render(table("a1", "b1"));
  fireEvent.pointerMove(screen.getByRole("group"));
  rerender(table("c1", "b2"));
  expect(shown()).toEqual(["a1No longer listed", "b2!"]);
  fireEvent.pointerMove(document.body);
  expect(shown()).toEqual(["c1!", "b2!"]);
});
