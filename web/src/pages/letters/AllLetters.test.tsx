import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { fakeNode, press, show } from "../../testing";
import { AllLetters, type LetterFilter } from "./AllLetters";

test("a replay goes through all pages, and takes nothing that died after the dry run", async () => {
  const sent = fakeNode({
    "POST v1/dead-letters/replay": ({ body }) => ({
      replayed: [{ task: "t" }],
      next: (body.filter as LetterFilter).cursor ? null : "more",
    }),
  });
  show(<AllLetters filter={{ class: "timeout" }} />);
  await screen.findByText(/found 2 dead letters/);
  await press("Replay all");
  await screen.findByText("Replayed 2 dead letters.");
  expect(sent.map(({ body }) => body.dry_run)).toEqual([true, true, false, false]);
  expect(sent[0]!.body.filter).toMatchObject({ class: "timeout", died_before: expect.any(String) });
  expect(sent[2]!.body.filter).toEqual(sent[0]!.body.filter);
});
