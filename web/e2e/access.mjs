// Tests for login, permissions and the administration pages.
import assert from "node:assert/strict";
import { uiTest } from "./browser.mjs";
import { api, nodeUrl, PASSWORD, waitForState, waitFor } from "./cluster.mjs";
import { callback, PAGES, register, startRun } from "./seed.mjs";
import { PANEL, RECEIVER } from "./servers.mjs";

const WRITE_BUTTONS =
  /^(Register|Create|Start|Edit|Pause|Trigger|Reschedule|Cancel|Change all|Replay|Purge|Drain|Delete|Retry|Set quota|Send|Approve|Reject|Resume|Shut down|Stop|Backfill|Rotate|Revoke|Remove|Move|Rebalance)/;
const OPERATOR_FORBIDDEN_BUTTONS =
  /^(Register|Create (task|job|schedule|workflow|key|destination)|Start|Set quota|Rotate|Revoke|Remove|Move|Rebalance)/;

export function accessTests() {
  uiTest(
    "a password login is valid on every node until logout",
    async ({ page, ...ui }) => {
      await ui.open("queues");
      await ui.fill({ Client: "oncall", Password: "wrong" });
      await ui.click("Log in");
      await ui.expectText("password is wrong");
      await ui.fill({ Password: PASSWORD });
      await ui.click("Log in");
      await ui.row("mail").waitFor();
      assert.equal(await page.evaluate(() => document.cookie), "");
      const [{ name, value }] = await page.context().cookies();
      const statusAt = async (node) =>
        (await fetch(`${nodeUrl(node)}/v1/session`, { headers: { cookie: `${name}=${value}` } })).status;
      for (const node of [1, 2, 3]) assert.equal(await statusAt(node), 200);
      await ui.click("Log out");
      await ui.button("Log in").waitFor();
      for (const node of [1, 2, 3])
        await waitFor("a copy of the cookie is rejected", async () => (await statusAt(node)) === 401);
    },
    null,
  );

  uiTest(
    "revoking an API key ends its session",
    async (ui) => {
      const { id, key } = await api("POST keys", { client: "support" });
      await ui.open("queues");
      await ui.click("API key");
      await ui.fill({ "API key": key });
      await ui.click("Log in");
      await ui.row("mail").waitFor();
      await api(`DELETE keys/${id}`);
      await ui.expectText("Your session has ended");
    },
    null,
  );

  uiTest("a page on another port cannot use the session cookie", async ({ page }) => {
    const other = await page.context().newPage();
    await other.goto(RECEIVER);
    await other.evaluate(
      (url) =>
        fetch(url, { method: "POST", mode: "no-cors", credentials: "include" }).then(
          () => {},
          () => {},
        ),
      `${PANEL}v1/${PAGES.task}/pause`,
    );
    await other.close();
    assert.equal((await api(`GET ${PAGES.task}`)).state, "scheduled");
  });

  uiTest(
    "a viewer sees no write actions, and its writes are rejected",
    async ({ page, ...ui }) => {
      for (const route of Object.values(PAGES)) {
        await ui.open(route);
        assert.deepEqual(await ui.button(WRITE_BUTTONS).allInnerTexts(), [], `at ${route}`);
      }
      await ui.open("cluster");
      await ui.expectText("You do not have permission to view this page");
      assert.equal(
        await page.evaluate(async (task) => (await fetch(`v1/${task}/cancel`, { method: "POST" })).status, PAGES.task),
        403,
      );
    },
    "support",
  );

  uiTest(
    "an operator can change other clients' tasks, but cannot register or administer",
    async ({ page, ...ui }) => {
      const task = `tasks/${(await register({})).id}`;
      await ui.open(task);
      await ui.click("Pause");
      await waitForState(task, "paused");
      await ui.click("Edit");
      await ui.fill({ Attempts: "7" }, ui.dialog);
      assert.equal(await ui.dialog.getByLabel(/^(Payload|Callback)/).count(), 0);
      await ui.click("Save", ui.dialog);
      await waitFor("the edit is stored", async () => (await api(`GET ${task}`)).retry?.attempts === 7);
      for (const route of Object.values(PAGES)) {
        await ui.open(route);
        assert.deepEqual(await ui.button(OPERATOR_FORBIDDEN_BUTTONS).allInnerTexts(), [], `at ${route}`);
      }
      for (const route of ["clients", "keys", "audit", "cluster"]) {
        await ui.open(route);
        await ui.expectText("You do not have permission to view this page");
      }
      for (const [method, path, body] of [
        ["POST", "tasks", { payload: "hello", delay: "1d", callback }],
        ["POST", "keys", { client: "shop" }],
        ["PUT", "namespaces/staging/quota", {}],
      ]) {
        const request = { method, headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
        const status = await page.evaluate(
          async ([url, request]) => (await fetch(url, request)).status,
          [`v1/${path}`, request],
        );
        assert.equal(status, 403, `${method} ${path} returned ${status}, expected 403`);
      }
    },
    "oncall",
  );

  uiTest(
    "a producer sees only its own tasks",
    async (ui) => {
      await ui.open("tasks?name=trial-ends");
      await ui.expectText("Nothing matches");
      await ui.expectText(/^0 unfinished tasks/);
      assert.equal(await ui.link("Clients").count(), 0);
    },
    "shop",
  );

  uiTest(
    "a producer controls runs of its own workflow, but not runs that it only started",
    async (ui) => {
      await api("PUT workflows/refund", { steps: [{ id: "review", approval: {} }] }, "shop");
      const started = `runs/${(await api("POST runs", { workflow: "order" }, "shop")).id}`;
      const authored = await startRun("refund");
      await ui.open(`${started}?step=review`);
      await ui.expectText("Ship it?");
      assert.deepEqual(await ui.button(WRITE_BUTTONS).allInnerTexts(), []);
      await ui.open(`${authored}?step=review`);
      await ui.submitDialog("Approve");
      await waitForState(authored, "succeeded");
    },
    "shop",
  );

  uiTest("an empty namespace suggests a command to get started", async (ui) => {
    await ui.open("queues");
    await ui.fill({ Namespace: "staging" });
    await ui.expectText("boomtool job create");
  });

  uiTest("a namespace quota can be set and undone", async (ui) => {
    const within = ui.row("Whole namespace");
    const limit = async () => (await api("GET stats?namespace=staging")).namespace.quota.tasks;
    await ui.open("quotas?namespace=staging");
    await ui.submitDialog("Set quota", { Tasks: "34" }, { within });
    await ui.expectText("0 of 34", within);
    assert.equal(await limit(), 34);
    await ui.undo("Saved");
    await waitFor("the quota is removed", async () => (await limit()) == null);
  });

  uiTest("a client gets a role, keys and a quota, and its removal is audited", async (ui) => {
    const within = ui.row("till").first();
    await ui.open("clients");
    await ui.submitDialog("Register client", { Name: "till", Password: PASSWORD });
    await ui.submitDialog("Edit", { Password: PASSWORD, Roles: "operator" }, { within });
    await ui.expectText("operator", within);
    await ui.open("keys?client=till");
    for (const name of ["Create key", "Rotate"]) {
      await ui.submitDialog(name);
      assert.match(await ui.dialog.getByLabel("API key").inputValue(), /^bmr_/);
      await ui.click("Close");
    }
    await ui.submitDialog("Revoke", {}, { within });
    assert.equal((await api("GET keys?client=till")).keys.length, 1);
    await ui.open("quotas");
    await ui.submitDialog("Set quota", { Tasks: "12" }, { within });
    await ui.expectText("0 of 12", within);
    await ui.open("clients");
    await ui.page.reload();
    await ui.submitDialog("Remove", {}, { within });
    await within.waitFor({ state: "hidden" });
    await ui.open("audit");
    await ui.expectText(/^client\.(remove|deregister)/, ui.row("till"));
  });
}
