// Queues, jobs, workers and workflows.
import assert from "node:assert/strict";
import { story } from "./browser.mjs";
import { api, reaches, until } from "./cluster.mjs";
import { claim, loudJob, startRun } from "./seed.mjs";

export function work() {
  story("a queue is created, edited, paused and purged", async (ui) => {
    const within = ui.row("letters");
    await ui.open("queues");
    await ui.act("Create queue", { Name: "letters" });
    await api("POST jobs", { queue: "letters", handler: "send" });
    await ui.act("Edit", { "Rate limit": "5" }, { within });
    assert.equal((await api("GET queues/letters")).settings.rate_limit, 5);
    await ui.click("Pause", within);
    await ui.sees("paused", within);
    await ui.undo("Paused");
    await ui.sees("active", within);
    await ui.act("Purge", {}, { within });
    await ui.sees("Removed 1 job.");
  });

  story("a job is submitted, cancelled, retried and followed to its end", async (ui) => {
    await ui.open("jobs");
    await ui.act("Submit job", { Command: "echo hello", Queue: "shell", Name: "greeting" });
    await ui.page.getByRole("heading", { name: "greeting" }).waitFor();
    await ui.act("Cancel");
    await ui.act("Retry");
    const job = await claim("shell");
    for (const line of ["first line", "second line"]) await job.print(`${line}\n`).then(() => ui.sees(line));
    await job.tell("complete");
    await ui.sees("succeeded");
  });

  story("a huge log opens at its end and can be read from its beginning", async (ui) => {
    await ui.open(loudJob.path);
    await loudJob.print("the latest line\n");
    await ui.sees("the latest line");
    await ui.click("Beginning");
    await ui.sees("frame 0 is");
    await ui.click("Follow");
    await ui.sees("the latest line");
  });

  story("a worker is drained, resumed and shut down", async (ui) => {
    const within = ui.row("worker-2");
    const { state } = await api("GET workers/worker-2");
    await ui.open("workers");
    await ui.click("Drain", within);
    await reaches("workers/worker-2", "draining");
    await ui.click("Resume", within);
    await reaches("workers/worker-2", state);
    await ui.act("Shut down", {}, { within });
    assert.notEqual((await api("GET workers/worker-2")).state, state);
  });

  story("a workflow is created, edited, run and deleted", async (ui) => {
    await ui.open("workflows");
    await ui.act("Create workflow", { Name: "nap", Definition: "steps: [{id: rest, sleep: 1d}]" });
    await ui.act("Edit", { Definition: "steps: [{id: blink, sleep: 10ms}]" });
    await ui.sees("blink");
    await ui.act("Start run");
    await until("it succeeds", async () => (await api("GET runs?workflow=nap")).runs[0].state === "succeeded");
    await ui.open("workflows/nap");
    await ui.act("Delete");
    assert.equal(await api("GET workflows/nap"), undefined);
  });

  story("a run is rejected, retried from that step, approved and signalled", async (ui) => {
    const run = await startRun("order");
    await ui.open(run);
    await ui.link(/^review/, ui.page.getByRole("group", { name: "Graph" })).click();
    await ui.act("Reject", { Comment: "too dear" });
    await reaches(run, "failed");
    await ui.act("Retry from here");
    await ui.act("Approve");
    await ui.sees("running", ui.row("paid"));
    await ui.act("Send signal", { Signal: "paid" });
    await reaches(run, "succeeded");
  });

  story("a run is paused, cancelled and retried, and one step of it is cancelled", async (ui) => {
    const run = await startRun("order");
    await ui.open(`${run}?step=ship`);
    await ui.click("Pause");
    await reaches(run, "paused");
    await ui.click("Resume");
    await reaches(run, "running");
    await ui.act("Cancel");
    await reaches(run, "cancelled");
    await ui.act("Retry");
    await reaches(run, "running");
    await ui.act("Cancel step");
    assert.equal((await api(`GET ${run}/steps?step=ship`)).steps[0].state, "cancelled");
  });
}
