// The API reference at /docs, whose source is in src/server/rest/docs.
import assert from "node:assert/strict";
import { exec } from "node:child_process";
import { promisify } from "node:util";
import axe from "axe-core";
import { uiTest } from "./browser.mjs";
import { PASSWORD, waitFor } from "./cluster.mjs";
import { PANEL } from "./servers.mjs";

const visibleOperations = (page) => page.locator(".operation").evaluateAll((nodes) => nodes.map(({ id }) => id));

export function referenceTests() {
  const anonymousTest = (name, body) => uiTest(`API reference: ${name}`, body, null);

  anonymousTest("lists every operation collapsed, and searches them", async ({ page, expectText, link }) => {
    await page.goto(`${PANEL}docs`);
    await expectText("/v1/tasks/batch");
    const { paths } = await (await fetch(`${PANEL}v1/openapi.json`)).json();
    const all = Object.values(paths).flatMap((item) => Object.values(item).map(({ operationId }) => operationId));
    assert.deepEqual((await visibleOperations(page)).sort(), all.sort());
    const height = await page.evaluate(() => document.body.scrollHeight);
    assert(height < 10_000, `the page should be compact, but is ${height} px long`);

    await page.keyboard.press("/");
    await page.keyboard.type("Cancel JOB");
    assert((await visibleOperations(page)).slice(0, 2).includes("cancel_job"));
    await page.getByRole("searchbox").fill("follow_redirects");
    assert((await visibleOperations(page)).includes("create_task"), "the search should find nested fields");
    await page.getByRole("searchbox").fill("<no such thing>");
    await expectText("Matches: 0 of");
    await link("Queues").click();
    await expectText("/v1/queues/{name}/purge");
  });

  anonymousTest("opens a linked operation, and is accessible at any width", async ({ page, expectText }) => {
    await page.goto(`${PANEL}docs#create_task`);
    await page.getByText("Fields of callback").click();
    await expectText("follow_redirects");
    await page.getByText("/v1/tasks/batch").click();
    assert.equal(new URL(page.url()).hash, "#create_tasks");

    await page.evaluate(axe.source);
    for (const [colorScheme, width] of Object.entries({ light: 1280, dark: 360 })) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      const { violations } = await page.evaluate(() => window.axe.run({ preload: false, resultTypes: ["violations"] }));
      assert.deepEqual(violations.map(({ id, nodes: [node] }) => `${id}: ${node.html} ${node.failureSummary}`), []);
      assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `overflow at ${width} px`);
    }
  });

  anonymousTest("the copied curl examples work", async ({ page, button }) => {
    await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
    await page.goto(`${PANEL}docs`);
    await page.getByRole("combobox").selectOption("a password");
    let ID = "";
    // Each operation that needs an ID gets that of the last created item.
    for (const operation of [
      ...["create_task", "get_task", "list_tasks", "cancel_task"],
      ...["create_job", "get_job", "cancel_job", "put_workflow", "create_run", "get_run"],
      ...["put_schedule", "delete_schedule", "put_destination", "delete_destination"],
    ]) {
      await page.goto(`${PANEL}docs#${operation}`);
      await button("Copy", page.locator(`#${operation}`)).click();
      await button("Copied", page.locator(`#${operation}`)).waitFor();
      const copied = await page.evaluate(() => navigator.clipboard.readText());
      // The seeded data already has a destination with the example's name, and with credentials.
      const command = copied.replace("/destinations/crm", "/destinations/example");
      const env = { PATH: process.env.PATH, CLIENT: "admin", PASSWORD, ID };
      const stdout = await waitFor(`${operation} returns a status other than 503`, async () => {
        const { stdout } = await promisify(exec)(`${command} --silent --write-out '\\n%{http_code}'`, { env });
        return !stdout.endsWith("\n503") && stdout;
      });
      assert.match(stdout, /\n2\d\d$/, `${command} should succeed, but printed ${stdout}`);
      if (operation.startsWith("create_")) ID = JSON.parse(stdout.slice(0, -3)).id;
    }
  });
}
