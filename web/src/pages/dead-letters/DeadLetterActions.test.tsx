import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import type { Api } from "../../api/types";
import { mockServer, OPERATOR, clickButton, renderWithSession } from "../../testing";
import { DeadLetterActions } from "./DeadLetterActions";

const DEAD_LETTER = { id: "d1", client: "ann", payload: "hello", content_type: "text/plain" } as Api["DeadLetter"];

test("the owner may edit the payload before a replay", async () => {
  mockServer({ "GET v1/dead-letters/d1": () => DEAD_LETTER });
  renderWithSession(<DeadLetterActions deadLetter={DEAD_LETTER} />);
  await clickButton("Replay");
  await screen.findByDisplayValue("hello");
});

test("an operator can replay but cannot edit the payload", async () => {
  const requests = mockServer({ "POST v1/dead-letters/d1/replay": () => ({ task: "t1" }) });
  renderWithSession(<DeadLetterActions deadLetter={DEAD_LETTER} />, OPERATOR);
  await clickButton("Replay");
  expect(screen.queryByRole("textbox")).toBeNull();
  await clickButton("Replay");
  await screen.findByText("Replayed 1 dead letter.");
  expect(requests.map(({ body }) => body)).toEqual([{}]);
});
