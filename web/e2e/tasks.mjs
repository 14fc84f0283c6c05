// Overview, tasks, schedules and dead letters.
import assert from "node:assert/strict";
import { story } from "./browser.mjs";
import { api, reaches, until } from "./cluster.mjs";
import { addClient, bury, callback, register, registerAll, times } from "./seed.mjs";
import { received } from "./servers.mjs";

const arrives = (payload) => until(`${payload} arrives`, () => received.has(payload));
const localTime = (ms) => new Date(ms).toISOString().slice(0, 19).replace(/:00$/, "");

export function tasks() {
  story("the overview says what is wrong, and its numbers open lists", async (ui) => {
    await ui.open("");
    await ui.sees(/dead letters are waiting/);
    await ui.page.locator(".bars").last().getByRole("link").nth(4).click();
    await ui.page.waitForURL(/tasks\?.*due_after/);
    await ui.rows("Tasks").first().waitFor();
  });

  story("a task is registered, edited, paused and run, with undo", async (ui) => {
    await ui.open("tasks");
    await ui.act("Register task", { Name: "by-hand", Delay: "1d", Destination: callback.url, Payload: "first" });
    const path = `tasks/${(await api("GET tasks?name=by-hand")).tasks[0].id}`;
    await ui.act("Edit", { Payload: "second" });
    assert.equal((await api(`GET ${path}`)).payload, "second");
    await ui.undo("Saved");
    await ui.sees("Undone");
    await ui.click("Pause");
    await reaches(path, "paused");
    await ui.click("Resume");
    await reaches(path, "scheduled");
    await ui.act("Run now");
    await arrives("first");
    await ui.sees("This task has ended");
  });

  story("a cancel is in time or too late, and says which", async (ui) => {
    const { id } = await register({});
    await ui.open(`tasks/${id}`);
    await ui.act("Cancel");
    await ui.sees("Nothing had left");
    assert.equal(await api(`GET tasks/${id}`), undefined);
    const out = await register({ payload: "hang", delay: 1, callback: { ...callback, timeout: "1m" } });
    await arrives("hang");
    await ui.open(`tasks/${out.id}`);
    await ui.act("Cancel");
    await ui.sees("Too late: attempt 1 may be out");
  });

  story("pages turn both ways from an instant, and survive reload and back", async ({ page, ...ui }) => {
    const names = () => ui.loaded().then(() => ui.rows("Tasks").locator("td:first-child").allInnerTexts());
    await ui.open("tasks");
    await ui.fill({ Client: "shop" });
    await ui.click("Filter");
    await page.waitForURL(/client=shop/);
    await ui.loaded();
    await ui.act("Jump to time", { Due: localTime(Date.now() + 3e8) });
    const there = await names();
    assert.equal(there.length, 50);
    await ui.click("Previous");
    const before = await names();
    assert.equal(new Set([...before, ...there]).size, 100);
    await page.reload();
    assert.deepEqual(await names(), before);
    await ui.click("Next");
    assert.deepEqual(await names(), there);
    await page.goBack();
    assert.deepEqual(await names(), before);
  });

  story("Ctrl-K finds ids, names, labels, pages and actions", async ({ page, ...ui }) => {
    const { id } = await register({ name: "needle", labels: { hay: "stack" } });
    for (const [text, heading] of [
      [id, "needle"],
      ["needle", "needle"],
      ["hay=", "Tasks"],
      ["audit", "Audit"],
      ["submit", "Submit job"],
    ]) {
      await ui.open("roles");
      await page.keyboard.press("Control+k");
      await page.getByRole("combobox", { name: "Find anything" }).fill(text);
      await ui.loaded();
      await page.keyboard.press("Enter");
      await page.getByRole("heading", { name: heading, exact: true }).waitFor();
      if (heading === "Tasks") await ui.row("needle").waitFor();
    }
  });

  story("a bulk change is stopped", async (ui) => {
    // Each extra run counts against the rate, so the change would take minutes.
    await addClient("slow", "producer");
    await registerAll(times(300, () => ({ payload: "slow", delay: "1d", every: "1d", callback })), "slow");
    await api("PUT clients/slow/quota", { registrations_per_second: 1 });
    const { id } = await api("POST tasks/trigger", { filter: { client: "slow" } });
    await ui.open("bulk");
    await ui.click("Stop", ui.row("trigger"));
    await ui.sees("Stopped. What was changed stays so.");
    await ui.sees("stopped", ui.row("trigger"));
    const { state, done } = await api(`GET bulk/${id}`);
    assert.equal(state, "stopped");
    assert(done < 300, `it went on to change all ${done} tasks`);
    assert.equal(await ui.button("Stop").count(), 0);
  });

  story("the time zone is chosen once", async ({ page, ...ui }) => {
    await ui.open("tasks");
    await page.getByLabel("Time zone").focus();
    await ui.fill({ "Time zone": "Asia/Tokyo" });
    await page.reload();
    await page.locator('time[title$="Asia/Tokyo"]').first().waitFor();
  });

  story("a bulk change shows its count first", async (ui) => {
    await registerAll(times(7, () => ({ payload: "bulk", delay: "1d", labels: { batch: "7" }, callback })));
    for (const [verb, left] of [
      ["pause", 0],
      ["resume", 7],
      ["cancel", 0],
    ]) {
      await ui.open("tasks?label=batch%3D7");
      await ui.act("Change all", { Action: verb }, { shows: `This will ${verb} 7 tasks` });
      await until(
        `${left} are scheduled`,
        async () => (await api("GET tasks?label=batch=7&state=scheduled")).tasks.length === left,
      );
    }
  });

  story("a bulk trigger delivers what matches, and nothing else", async (ui) => {
    const payloads = times(3, (n) => `early-${n}`);
    await registerAll(payloads.map((payload) => ({ payload, delay: "1d", labels: { batch: "early" }, callback })));
    const spared = await register({ labels: { batch: "late" } });
    await ui.open("tasks?label=batch%3Dearly");
    await ui.act("Change all", { Action: "trigger" }, { shows: "This will trigger 3 tasks. It cannot be undone." });
    for (const payload of payloads) await arrives(payload);
    assert.equal((await api(`GET tasks/${spared.id}`))?.state, "scheduled");
  });

  story("rows change in place, and none moves under the pointer", async (ui) => {
    const { id } = await register({ name: "live-b" });
    await ui.open("tasks?name=live-");
    await ui.row("live-b").hover();
    await register({ name: "live-a" });
    await api(`POST tasks/${id}/pause`);
    await ui.sees("paused", ui.row("live-b"));
    assert.equal(await ui.rows("Tasks").count(), 1);
    await ui.page.mouse.move(0, 0);
    await ui.row("live-a").waitFor();
  });

  story("a schedule is previewed, created, edited, paused, run and cancelled", async (ui) => {
    await ui.open("schedules");
    const fields = {
      Name: "rent",
      Cron: "0 9 1 * *",
      Zone: "Europe/Berlin",
      Destination: callback.url,
      Payload: "rent",
    };
    await ui.act("Create schedule", fields, { shows: "DST: " });
    await ui.act("Edit", { Cron: "0 7 2 * *" }, { shows: /-02 07:00/ });
    assert.deepEqual((await api("GET schedules/rent")).timetable.cron, ["0 7 2 * *"]);
    await ui.sees("0 7 2 * *");
    await ui.act("Pause", { Note: "holidays" });
    await ui.sees("holidays");
    await ui.click("Resume");
    await reaches("schedules/rent", "scheduled");
    await ui.act("Run now");
    await arrives("rent");
    await ui.act("Cancel");
    assert.equal(await api("GET schedules/rent"), undefined);
  });

  story("past occurrences are backfilled", async (ui) => {
    const { id } = await register({ delay: 1, every: "1s", count: 90 });
    await ui.open(`tasks/${id}`);
    await ui.rows("History").nth(1).waitFor();
    await ui.act("Backfill", { From: localTime(Date.now() - 60_000) });
    await ui.sees(/^[1-9]\d* occurrences? will be delivered again/);
  });

  story("dead letters are mended, replayed and discarded, by one or by group", async (ui) => {
    const left = async () => (await api("GET dead-letters?name=parcel")).dead_letters.length;
    await bury("parcel", 4);
    await ui.open("dead-letters");
    await ui.link("4 letters").click();
    await ui.row("webhook-0").waitFor({ state: "hidden" });
    await ui.act("Replay", { Payload: "mended" }, { within: ui.row("parcel-0") });
    await arrives("mended");
    await ui.act("Discard", {}, { within: ui.row("parcel-1") });
    await ui.act("Replay all", {}, { shows: "A dry run found 2 dead letters" });
    await ui.sees("Replayed 2 dead letters");
    await until("both die again", async () => (await left()) === 2);
    await ui.act("Discard all", {}, { shows: "A dry run found 2 dead letters" });
    assert.equal(await left(), 0);
    assert.equal((await api("GET dead-letters?name=webhook")).dead_letters.length, 6);
  });
}
