import { act, screen, waitFor } from "@testing-library/react";
import { expect, test } from "vitest";
import { cache } from "../../api/queries";
import type { Api } from "../../api/types";
import { fakeNode, refusal, sessionWith, show } from "../../testing";
import { StepCard } from "./StepCard";

const RUN = {
  id: "r1",
  workflow: "order",
  version: 2,
  state: "running",
  client: "bob",
  created: "2030-01-02T00:00:00Z",
};
const STEP = { id: "review", kind: "approval", state: "running", after: [], attempts: 0, children: 0, finally: false };
const ALL = ["Approve", "Reject", "Cancel step"];
const [DECIDE, CANCEL] = [ALL.slice(0, 2), ALL.slice(2)];

const by = (...approvers: string[]) => ({ approval: approvers.length ? { approvers } : {} });
const stored = (definition: object, created = "2030-01-01T00:00:00Z") => ({ definition, created });
const review = (work: object, created?: string) => stored({ steps: [{ id: "review", ...work }] }, created);

// Who asks is ann, and the run is bob's.
test.each<[string, "all" | "none", object | null, object, string[]]>([
  ["an operator, if nobody is named", "all", review(by()), {}, ALL],
  ["a viewer, if nobody is named", "none", review(by()), {}, []],
  ["an operator who is not named", "all", review(by("bob")), {}, CANCEL],
  ["a viewer who is named", "none", review(by("bob", "ann")), {}, DECIDE],
  ["a viewer who is named, before the step begins", "none", review(by("ann")), { state: "waiting" }, []],
  [
    "a viewer who is named in finally",
    "none",
    stored({ finally: by("ann") }),
    { id: "finally", finally: true },
    DECIDE,
  ],
  [
    "a viewer who is named in a template",
    "none",
    review({ templates: { ask: by("ann") } }),
    { id: "review[0]", parent: "review" },
    DECIDE,
  ],
  ["an operator, if the step has fanned out", "all", review(by()), { children: 2 }, CANCEL],
  ["an operator, if the workflow is gone", "all", null, {}, ALL],
  ["a viewer who is named only in a later workflow", "none", review(by("ann"), "2030-01-03T00:00:00Z"), {}, []],
])("what an approval offers to %s", async (_, change, workflow, differences, offered) => {
  const step = { ...STEP, ...differences };
  fakeNode({
    "GET v1/runs/r1/steps": () => ({ steps: [step] }),
    "GET v1/workflows/order": ({ query }) => (query.version === "2" && workflow) || refusal(404),
  });
  show(<StepCard run={RUN as Api["WorkflowRun"]} name={step.id} />, sessionWith({ see: "all", change }));
  await screen.findByText("approval");
  await waitFor(() => expect(cache.isFetching()).toBe(0));
  // Components hear of an answer one turn later.
  await act(() => new Promise((resolve) => setTimeout(resolve)));
  expect(screen.queryAllByRole("button").map((button) => button.textContent)).toEqual(offered);
});
