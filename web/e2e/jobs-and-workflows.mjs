// Tests for queues, jobs, workers and workflows.
import assert from "node:assert/strict";
import { uiTest } from "./browser.mjs";
import { api, waitForState, waitFor } from "./cluster.mjs";
import { callback, claim, failedJob, largeLogJob, startRun, times } from "./seed.mjs";

export function jobAndWorkflowTests() {
  uiTest("a queue is created, edited, paused and purged", async (ui) => {
    const within = ui.row("emails");
    await ui.open("queues");
    await ui.submitDialog("Create queue", { Name: "emails" });
    await api("POST jobs", { queue: "emails", handler: "send" });
    await ui.submitDialog("Edit", { "Rate limit": "5" }, { within });
    assert.equal((await api("GET queues/emails")).settings.rate_limit, 5);
    await ui.page.reload();
    await ui.submitDialog("Edit", { "Rate limit": "" }, { within });
    assert.equal((await api("GET queues/emails")).settings.rate_limit, 0);
    await ui.click("Pause", within);
    await ui.expectText("paused", within);
    await ui.undo("Paused");
    await ui.expectText("no worker", within);
    await ui.submitDialog("Purge", {}, { within });
    await ui.expectText("Purged 1 job.");
  });

  uiTest("a queue's page warns about a missing worker, and overrides and pauses a key", async (ui) => {
    const within = ui.row("acme");
    const overrides = async () => (await api("GET queues/exprots/keys?key=acme")).keys[0].overrides;
    for (const delay of ["0s", "1d", "1d"]) await api("POST jobs", { queue: "exprots", handler: "export", concurrency_key: "acme", delay });
    await ui.open("queues");
    await ui.link("exprots").click();
    for (const text of ["No active worker is registered for this queue.", "1 due, 2 not due"]) await ui.expectText(text);
    await ui.submitDialog("Override", { "Max running jobs": "2" }, { within });
    await ui.click("Pause", within);
    await ui.expectText("paused", within);
    assert.deepEqual(await overrides(), { concurrency: 2, paused: true });
    await ui.click("Resume", within);
    await waitFor("the key is resumed", async () => !(await overrides()).paused);
    await ui.expectText("2 at once", within);
    await ui.link("Last day").first().click();
    await ui.expectText("Each bar covers 15 min.");
  });

  uiTest("only the selected jobs are retried", async (ui) => {
    await api("POST jobs/batch", { queue: "selection", jobs: times(3, () => ({ handler: "send" })) });
    const paths = [];
    for (let n = 0; n < 3; n++) {
      const job = await claim("selection");
      await job.report("fail", { error: "timed out", retryable: false });
      paths.push(job.path);
    }
    await ui.open("jobs?queue=selection");
    await ui.link("Failed 3").waitFor();
    await ui.page.getByLabel("Select all").check();
    await ui.page.getByLabel(paths[0].replace("jobs/", "Select ")).uncheck();
    await ui.click("Retry 2 selected");
    await ui.click("Retry", ui.dialog);
    await ui.expectText("Retried 2 jobs.");
    const states = await Promise.all(paths.map(async (path) => (await api(`GET ${path}`)).state));
    assert.deepEqual(states, ["failed", "queued", "queued"]);
  });

  uiTest("a job is created, cancelled and retried, and its log is tailed", async (ui) => {
    await ui.open("jobs");
    await ui.submitDialog("Create job", { Command: "echo hello", Queue: "shell", Name: "greeting" });
    await ui.page.getByRole("heading", { name: "greeting" }).waitFor();
    await ui.submitDialog("Cancel");
    await ui.submitDialog("Retry");
    const job = await claim("shell");
    for (const line of ["first line", "second line"]) await job.print(`${line}\n`).then(() => ui.expectText(line));
    await job.report("complete");
    await ui.expectText("succeeded");
    assert.match(await ui.rows("Attempts").first().innerText(), /succeeded/);
  });

  uiTest("the overview leads to dead workers, and to a failed job's stack trace", async (ui) => {
    await ui.open("");
    await ui.expectText("1 dead");
    await ui.expectText("mail", ui.rows("Busiest queues"));
    await ui.link(/^Failed jobs/).click();
    await ui.page.getByRole("heading", { name: "Failures", exact: true }).waitFor();
    await ui.link("1 failed", ui.row("mailbox is full")).click();
    for (const text of ["render", "1 of 36", "mailbox is full"]) await ui.expectText(text, ui.rows("Jobs"));
    await ui.open(failedJob.path);
    await ui.expectText("smtp.send(message)");
  });

  uiTest("jobs and runs are rescheduled, and cancelled and retried in bulk", async (ui) => {
    for (const [noun, fields] of [["job", { queue: "later", handler: "send" }], ["run", { workflow: "order" }]]) {
      const create = async (name) => `${noun}s/${(await api(`POST ${noun}s`, { ...fields, name, delay: "1d" })).id}`;
      const [similar, ...paths] = await Promise.all(["batch-17", ...times(2, () => "batch-1")].map(create));
      await ui.open(similar);
      await ui.submitDialog("Reschedule", { Delay: "3 days" });
      assert(Date.parse((await api(`GET ${similar}`)).due) > Date.now() + 2e8);
      await ui.open(`${noun}s?name=batch-1`);
      await ui.submitDialog("Change all", {}, { expectedText: `This will cancel 2 ${noun}s` });
      for (const path of paths) await waitForState(path, "cancelled");
      await ui.open(`${noun}s?name=batch-1&state=cancelled`);
      await ui.submitDialog("Change all", {}, { expectedText: `This will retry 2 ${noun}s` });
      for (const path of paths) await waitFor(`${path} is retried`, async () => (await api(`GET ${path}`)).state !== "cancelled");
      await waitForState(similar, "scheduled");
    }
  });

  uiTest("approvals are counted, approved and rejected in the inbox", async (ui) => {
    await api("PUT workflows/expense", { steps: [{ id: "sign", approval: { prompt: "Pay it?" } }] });
    const [taxi, yacht] = [await startRun("expense", { key: "taxi" }), await startRun("expense", { key: "yacht" })];
    for (const run of [taxi, yacht]) await waitForState(run, "waiting");
    const pending = (await api("GET runs?awaiting_approval=true")).runs.length;
    await ui.open("");
    await ui.link(`Approvals ${pending}`).click();
    await ui.expectText("Pay it?", ui.row("taxi"));
    await ui.submitDialog("Approve", {}, { within: ui.row("taxi"), expectedText: "Pay it?" });
    await ui.submitDialog("Reject", { Comment: "no" }, { within: ui.row("yacht") });
    await waitForState(taxi, "succeeded");
    await waitForState(yacht, "failed");
    await ui.link(`Approvals ${pending - 2}`).waitFor();
  });

  uiTest("a step's failed job leads to its run, which shows the compensation", async (ui) => {
    await api("PUT workflows/booking", {
      steps: [{ id: "hold", sleep: "1ms", compensate: { sleep: "1ms" } }, { id: "charge", after: ["hold"], queue: "cards", handler: "charge" }],
    });
    const run = await startRun("booking");
    await (await claim("cards")).report("fail", { error: "card declined", retryable: false });
    await waitForState(run, "failed");
    await ui.open("jobs?queue=cards");
    assert.equal(await ui.button("Retry").count(), 0);
    await ui.link("Open run").click();
    await ui.link(/^Undo hold succeeded/).waitFor();
  });

  uiTest("a step that will retry shows its error, and is retried at once", async (ui) => {
    await api("PUT workflows/dunning", { steps: [{ id: "charge", queue: "dunning", handler: "charge", retry: { attempts: 5 } }] });
    const run = await startRun("dunning");
    const job = await claim("dunning");
    await job.report("fail", { error: "card declined", delay: "2d" });
    await ui.open(run);
    const waiting = ui.page.getByRole("list", { name: "Waiting for" });
    for (const text of ["attempt 2 of 5", "card declined", "Next attempt in 2 d"]) await ui.expectText(text, waiting);
    const timeline = ui.page.getByRole("list", { name: "Timeline" });
    for (const text of ["retrying", "Attempt 1", "card declined"]) await ui.expectText(text, timeline);
    await ui.click("Retry now");
    await (await claim("dunning")).report("complete");
    await waitForState(run, "succeeded");
  });

  uiTest("a waiting task, job and run are each run now", async (ui) => {
    const create = async (resource, fields) => `${resource}/${(await api(`POST ${resource}`, { ...fields, delay: "1d" })).id}`;
    for (const [path, state] of [
      [await create("tasks", { payload: "early", callback }), "succeeded"],
      [await create("jobs", { queue: "early", handler: "send" }), "queued"],
      [await create("runs", { workflow: "order" }), "waiting"],
    ]) {
      await ui.open(path);
      await ui.submitDialog("Run now");
      await waitForState(path, state);
    }
  });

  uiTest("a huge log opens at its end and can be read from its beginning", async (ui) => {
    await ui.open(largeLogJob.path);
    await largeLogJob.print("the latest line\n");
    await ui.expectText("the latest line");
    await ui.click("Beginning");
    await ui.expectText("frame 0 is");
    await ui.click("Follow");
    await ui.expectText("the latest line");
  });

  uiTest("a worker is drained, resumed and shut down", async (ui) => {
    const within = ui.row("worker-2");
    const { state } = await api("GET workers/worker-2");
    await ui.open("workers");
    await ui.click("Drain", within);
    await waitForState("workers/worker-2", "draining");
    await ui.click("Resume", within);
    await waitForState("workers/worker-2", state);
    await ui.submitDialog("Shut down", {}, { within });
    assert.notEqual((await api("GET workers/worker-2")).state, state);
  });

  uiTest("a workflow is created, edited, run and deleted", async (ui) => {
    await ui.open("workflows");
    await ui.submitDialog("Create workflow", { Name: "nap", Definition: "steps: [{id: rest, sleep: 1d}]" });
    await ui.submitDialog("Edit", { Definition: "steps: [{id: blink, sleep: 10ms}]" });
    await ui.expectText("blink");
    await ui.submitDialog("Start run");
    await waitFor("the run succeeds", async () => (await api("GET runs?workflow=nap")).runs[0].state === "succeeded");
    await ui.open("workflows/nap");
    await ui.submitDialog("Delete");
    assert.equal(await api("GET workflows/nap"), undefined);
  });

  uiTest("a form marks the field that the server rejects", async (ui) => {
    const expectMarked = async (title, fields, name, text) => {
      await ui.fill(fields, ui.dialog);
      await ui.click(title, ui.dialog);
      await ui.expectText(text, ui.dialog);
      await ui.dialog.locator(`[name=${name}][aria-invalid=true]:focus`).waitFor();
      assert.equal(await ui.dialog.locator("[aria-invalid]").count(), 1);
    };
    const Definition = "{input: {required: [client_id]}, steps: [{id: rest, sleep: 1d}]}";
    await ui.open("workflows");
    await ui.click("Create workflow");
    await expectMarked("Create workflow", { Name: "strict", Definition: "steps: [{id: a}]" }, "definition", "steps.a");
    await ui.fill({ Definition }, ui.dialog);
    await ui.click("Create workflow", ui.dialog);
    await ui.dialog.waitFor({ state: "hidden" });
    await ui.open("workflows/strict");
    await ui.click("Start run");
    await expectMarked("Start run", { Input: "{}" }, "input", "input.client_id: is missing");
    await api("DELETE workflows/strict");
  });

  uiTest("a run is rejected, retried from that step, approved and signalled", async (ui) => {
    const run = await startRun("order");
    await ui.open(run);
    await ui.link(/^review/, ui.page.getByRole("group", { name: "Graph" })).click();
    await ui.submitDialog("Reject", { Comment: "too expensive" });
    await waitForState(run, "failed");
    await ui.submitDialog("Retry from here");
    await ui.submitDialog("Approve");
    await ui.click("Send “paid”");
    await ui.click("Send signal", ui.dialog);
    await waitForState(run, "succeeded");
  });

  uiTest("a run is paused, cancelled and retried, and one of its steps is cancelled", async (ui) => {
    const run = await startRun("order");
    await ui.open(`${run}?step=ship`);
    await ui.click("Pause");
    await waitForState(run, "paused");
    await ui.click("Resume");
    await waitForState(run, "waiting");
    await ui.submitDialog("Cancel");
    await waitForState(run, "cancelled");
    await ui.submitDialog("Retry");
    await waitForState(run, "waiting");
    await ui.submitDialog("Cancel step");
    assert.equal((await api(`GET ${run}/steps?step=ship`)).steps[0].state, "cancelled");
  });
}
