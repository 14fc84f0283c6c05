// Tests for the overview, tasks, schedules and dead letters.
import assert from "node:assert/strict";
import { uiTest } from "./browser.mjs";
import { api, waitForState, waitFor } from "./cluster.mjs";
import { addClient, createDeadLetters, callback, register, registerAll, times } from "./seed.mjs";
import { received, RECEIVER } from "./servers.mjs";

const waitForDelivery = (payload) => waitFor(`${payload} arrives`, () => received.has(payload));
const localTime = (ms) => new Date(ms).toISOString().slice(0, 19).replace(/:00$/, "");

export function taskTests() {
  uiTest("the overview displays alarms, and histogram bars link to task lists", async (ui) => {
    await ui.open("");
    await ui.expectText(/dead letters are waiting/);
    await ui.page.locator(".bars").last().getByRole("link").nth(4).click();
    await ui.page.waitForURL(/tasks\?.*due_after/);
    await ui.rows("Tasks").first().waitFor();
  });

  uiTest("a task is created, edited, paused and triggered, with undo", async (ui) => {
    await ui.open("tasks");
    await ui.submitDialog("Create task", {
      Name: "manual",
      Delay: "1d",
      Callback: callback.url,
      Payload: "first",
    });
    const path = `tasks/${(await api("GET tasks?name=manual")).tasks[0].id}`;
    await ui.submitDialog("Edit", { Payload: "second" });
    assert.equal((await api(`GET ${path}`)).payload, "second");
    await ui.undo("Saved");
    await ui.expectText("Undone");
    await ui.click("Pause");
    await waitForState(path, "paused");
    await ui.click("Resume");
    await waitForState(path, "scheduled");
    await ui.submitDialog("Trigger");
    await waitForDelivery("first");
    await ui.expectText("A finished task does not keep its payload");
  });

  uiTest("cancelling reports whether an attempt may be in flight", async (ui) => {
    const { id } = await register({});
    await ui.open(`tasks/${id}`);
    await ui.submitDialog("Cancel");
    await ui.expectText("No attempt is in flight");
    await waitForState(`tasks/${id}`, "cancelled");
    const inFlight = await register({ payload: "hang", delay: "1ms", callback: { ...callback, timeout: "1m" } });
    await waitForDelivery("hang");
    await ui.open(`tasks/${inFlight.id}`);
    await ui.submitDialog("Cancel");
    await ui.expectText("Cancelled, but attempt 1 may be in flight");
  });

  uiTest("paging works both ways after a time jump, and survives reload and Back", async ({ page, ...ui }) => {
    const names = () => ui.waitUntilLoaded().then(() => ui.rows("Tasks").locator("td:first-child").allInnerTexts());
    await ui.open("tasks");
    await ui.fill({ Client: "shop" });
    await ui.click("Filter");
    await page.waitForURL(/client=shop/);
    await ui.waitUntilLoaded();
    await ui.submitDialog("Jump to time", { Due: localTime(Date.now() + 3e8) });
    const pageAfterJump = await names();
    assert.equal(pageAfterJump.length, 50);
    await ui.click("Previous");
    const previousPage = await names();
    assert.equal(new Set([...previousPage, ...pageAfterJump]).size, 100);
    await page.reload();
    assert.deepEqual(await names(), previousPage);
    await ui.click("Next");
    assert.deepEqual(await names(), pageAfterJump);
    await page.goBack();
    assert.deepEqual(await names(), previousPage);
  });

  uiTest("Ctrl-K finds IDs, keys and labels of finished tasks, and pages and actions", async ({ page, ...ui }) => {
    const { id } = await register({ name: "needle", key: "pin-7", labels: { hay: "stack" }, delay: "1ms" });
    await waitForState(`tasks/${id}`, "succeeded");
    for (const [text, heading] of [
      [id, "needle"],
      ["pin-7", "needle"],
      ["hay=stack", "needle"],
      ["order-17", "Garden chairs"],
      ["plan=", "Search"],
      ["audit", "Audit"],
      ["create job", "Create job"],
    ]) {
      await ui.open("roles");
      await page.keyboard.press("Control+k");
      await page.getByRole("combobox", { name: "Find anything" }).fill(text);
      await ui.waitUntilLoaded();
      await page.keyboard.press("Enter");
      await page.getByRole("heading", { name: heading, exact: true }).waitFor();
      if (heading === "Search") await ui.link("trial-ends").waitFor();
    }
  });

  uiTest("a bulk change is stopped", async (ui) => {
    // Each triggered run counts against the rate quota, so the bulk change would take minutes.
    await addClient("slow", "producer");
    await registerAll(
      times(300, () => ({ payload: "slow", delay: "1d", every: "1d", callback })),
      "slow",
    );
    await api("PUT clients/slow/quota", { registrations_per_second: 1 });
    const { id } = await api("POST tasks/trigger", { filter: { client: "slow" } });
    await ui.open("bulk");
    await ui.click("Stop", ui.row("trigger tasks"));
    await ui.expectText("Stopped. Changes already made are not reverted.");
    await ui.expectText("stopped", ui.row("trigger tasks"));
    const { state, done } = await api(`GET bulk/${id}`);
    assert.equal(state, "stopped");
    assert(done < 300, `the bulk change did not stop and changed all ${done} tasks`);
    assert.equal(await ui.button("Stop").count(), 0);
  });

  uiTest("the selected time zone persists across reloads", async ({ page, ...ui }) => {
    await ui.open("tasks");
    await page.getByLabel("Time zone").focus();
    await ui.fill({ "Time zone": "Asia/Tokyo" });
    await page.reload();
    await page.locator('time[title$="Asia/Tokyo"]').first().waitFor();
  });

  uiTest("a bulk change shows its count first", async (ui) => {
    await registerAll(times(7, () => ({ payload: "bulk", delay: "1d", labels: { batch: "7" }, callback })));
    for (const [verb, scheduledCount] of [
      ["pause", 0],
      ["resume", 7],
      ["cancel", 0],
    ]) {
      await ui.open("tasks?label=batch%3D7");
      await ui.submitDialog("Change all", { Action: verb }, { expectedText: `This will ${verb} 7 tasks` });
      await waitFor(
        `${scheduledCount} tasks are scheduled`,
        async () => (await api("GET tasks?label=batch=7&state=scheduled")).tasks.length === scheduledCount,
      );
    }
  });

  uiTest("a bulk trigger delivers only the matching tasks", async (ui) => {
    const payloads = times(3, (n) => `early-${n}`);
    await registerAll(payloads.map((payload) => ({ payload, delay: "1d", labels: { batch: "early" }, callback })));
    const unmatched = await register({ labels: { batch: "late" } });
    await ui.open("tasks?label=batch%3Dearly");
    await ui.submitDialog(
      "Change all",
      { Action: "trigger" },
      { expectedText: "This will trigger 3 tasks. This cannot be undone." },
    );
    for (const payload of payloads) await waitForDelivery(payload);
    assert.equal((await api(`GET tasks/${unmatched.id}`))?.state, "scheduled");
  });

  uiTest("rows update in place and do not move while hovered", async (ui) => {
    const { id } = await register({ name: "live-b" });
    await ui.open("tasks?name=live-*");
    await ui.row("live-b").hover();
    await register({ name: "live-a" });
    await api(`POST tasks/${id}/pause`);
    await ui.expectText("paused", ui.row("live-b"));
    assert.equal(await ui.rows("Tasks").count(), 1);
    await ui.page.mouse.move(0, 0);
    await ui.row("live-a").waitFor();
  });

  uiTest("a schedule is previewed, created, edited, paused, triggered and cancelled", async (ui) => {
    await ui.open("schedules");
    const fields = {
      Name: "rent",
      Cron: "0 9 1 * *",
      "Time zone": "Europe/Berlin",
      Callback: callback.url,
      Payload: "rent",
    };
    await ui.submitDialog("Create schedule", fields, { expectedText: "DST: " });
    await ui.submitDialog("Edit", { Cron: "0 7 2 * *" }, { expectedText: /-02 07:00/ });
    assert.deepEqual((await api("GET schedules/rent")).cron, "0 7 2 * *");
    await ui.expectText("0 7 2 * *");
    await ui.submitDialog("Pause", { Note: "holidays" });
    await ui.expectText("holidays");
    await ui.click("Resume");
    await waitForState("schedules/rent", "scheduled");
    await ui.submitDialog("Trigger");
    await waitForDelivery("rent");
    await ui.submitDialog("Cancel");
    assert.equal(await api("GET schedules/rent"), undefined);
  });

  uiTest("a schedule submits a job, and is changed to run a workflow", async (ui) => {
    await ui.open("schedules");
    await ui.submitDialog("Create schedule", { Name: "sweep", Cron: "0 4 1 1 *", Target: "job", Queue: "sweeps", Handler: "sweep", Payload: '{"n": 1}' });
    await ui.submitDialog("Trigger");
    const job = await waitFor("the job is submitted", async () => (await api("GET jobs?queue=sweeps"))?.jobs[0]);
    assert.deepEqual([job.handler, (await api(`GET jobs/${job.id}`)).payload], ["sweep", { n: 1 }]);
    await ui.submitDialog("Edit", { Target: "workflow", Workflow: "order", Input: '{"n": 2}' });
    await ui.link("workflow order").waitFor();
    assert.deepEqual((await api("GET schedules/sweep")).workflow, { name: "order", input: { n: 2 } });
  });

  uiTest("a failed task shows the receiver's response, and is retried alone and in bulk", async (ui) => {
    const [{ task }] = await createDeadLetters("receipt", 2);
    await ui.open(`tasks/${task}`);
    await ui.expectText("the database is read-only");
    await ui.expectText(/^500$/, ui.rows("Attempts"));
    received.delete("broken");
    await ui.submitDialog("Retry");
    await waitForDelivery("broken");
    await waitForState(`tasks/${task}`, "failed");
    received.delete("broken");
    await ui.open("tasks?name=receipt-*&state=failed");
    await ui.submitDialog("Change all", {}, { expectedText: "This will retry 2 tasks" });
    await waitForDelivery("broken");
  });

  uiTest("a task's URL for dead letters is removed", async (ui) => {
    const path = `tasks/${(await register({ dead_letters: callback.url })).id}`;
    await ui.open(path);
    await ui.submitDialog("Edit", { "Copy dead letters to": "" });
    assert.equal((await api(`GET ${path}`)).dead_letters, undefined);
  });

  uiTest("a destination is tested before it is saved, and from the list", async (ui) => {
    await ui.open("destinations");
    await ui.click("Test", ui.row("crm"));
    await ui.expectText("The test passed");
    await ui.click("Create destination");
    await ui.fill({ Name: "unsaved", URL: "http://10.1.2.3/hook" }, ui.dialog);
    await ui.click("Test", ui.dialog);
    await ui.expectText("callback address blocked", ui.dialog);
    await ui.fill({ URL: "tcp://127.0.0.1:1" }, ui.dialog);
    await ui.click("Test", ui.dialog);
    await ui.expectText("The test failed", ui.dialog);
    await ui.fill({ URL: RECEIVER }, ui.dialog);
    await ui.click("Test", ui.dialog);
    await ui.expectText("The test passed", ui.dialog);
    assert.equal(await api("GET destinations/unsaved"), undefined);
  });

  uiTest("a namespace's allowed networks are edited, and its note is kept", async (ui) => {
    const staging = async () => (await api("GET namespaces")).namespaces.find(({ name }) => name === "staging");
    await api("PUT namespaces/staging", { note: "Before production" });
    await ui.open("destinations?namespace=staging");
    await ui.submitDialog("Allowed networks", { Networks: "10.1.2.0/24:8080\n10.9.0.0/16" });
    const { note, callback_allow } = await staging();
    assert.deepEqual([note, callback_allow], ["Before production", ["10.1.2.0/24:8080", "10.9.0.0/16"]]);
    await ui.undo("Saved");
    await waitFor("the networks are removed", async () => !(await staging()).callback_allow?.length);
  });

  uiTest("a destination is created, limited, re-keyed, paused, used and deleted", async (ui) => {
    const within = ui.row("erp");
    await ui.open("destinations");
    await ui.submitDialog("Create destination", { Name: "erp", URL: `${RECEIVER}/erp`, Headers: "Authorization: Bearer 1", "Signing secret": "old" });
    await ui.submitDialog("Edit", { "Rate limit": "5", Concurrency: "2" }, { within });
    await ui.submitDialog("Rotate secrets", { "New secret": "new", "Previous secret": "old" }, { within });
    for (const text of ["2 secrets", "5 per 1s", "2 in flight"]) await ui.expectText(text, within);
    await ui.click("Pause", within);
    await ui.expectText("paused", within);

    await ui.open("tasks");
    await ui.click("Create task");
    await ui.dialog.getByText("HTTP method").click();
    await ui.fill({ Key: "sync-1", Delay: "1ms", Callback: "destination://erp/orders/1", Method: "PUT", Headers: "X-Shop: berlin", Payload: "sync" }, ui.dialog);
    await ui.click("Create task", ui.dialog);
    await ui.expectText(/^queued$/);
    await ui.link("PUT destination://erp/orders/1").click();
    await ui.click("Resume", within);
    await waitForDelivery("sync");
    const { method, url, headers } = received.get("sync");
    assert.deepEqual(
      [method, url, headers.authorization, headers["x-shop"], headers["webhook-signature"].split(" ").length],
      ["PUT", "/erp/orders/1", "Bearer 1", "berlin", 2],
    );
    await ui.submitDialog("Delete", {}, { within });
    assert.equal(await api("GET destinations/erp"), undefined);
  });

  uiTest("past occurrences are backfilled", async (ui) => {
    const { id } = await register({ delay: "1ms", every: "1s", count: 90 });
    await ui.open(`tasks/${id}`);
    await ui.rows("History").nth(1).waitFor();
    await ui.submitDialog("Backfill", { From: localTime(Date.now() - 60_000) });
    await ui.expectText(/^[1-9]\d* occurrences? will be delivered again/);
  });

  uiTest("dead letters are edited, replayed and purged, individually and in bulk", async (ui) => {
    const deadLetterCount = async () => (await api("GET dead-letters?name_prefix=parcel")).dead_letters.length;
    // A status code of their own makes them a separate cause.
    await createDeadLetters("parcel", 4, "broken gateway");
    await ui.open("dead-letters");
    await ui.link("4 dead letters").click();
    await ui.row("webhook-0").waitFor({ state: "hidden" });
    await ui.submitDialog("Replay", { Payload: "fixed" }, { within: ui.row("parcel-0") });
    await waitForDelivery("fixed");
    await ui.submitDialog("Purge", {}, { within: ui.row("parcel-1") });
    await ui.submitDialog("Replay all", {}, { expectedText: "A dry run found 2 dead letters" });
    await ui.expectText("Replayed 2 dead letters");
    await waitFor("both tasks are dead-lettered again", async () => (await deadLetterCount()) === 2);
    await ui.submitDialog("Purge all", {}, { expectedText: "A dry run found 2 dead letters" });
    assert.equal(await deadLetterCount(), 0);
    assert.equal((await api("GET dead-letters?name_prefix=webhook")).dead_letters.length, 6);
  });
}
