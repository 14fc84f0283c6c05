// A person at the panel, who finds things by their role and name.
import assert from "node:assert/strict";
import { join } from "node:path";
import { it } from "node:test";
import { chromium } from "playwright-core";
import { folder, PASSWORD, PATIENCE_MS } from "./cluster.mjs";
import { PANEL, routeTo } from "./servers.mjs";

export const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
  // The same on every machine, for the pictures.
  args: ["--system-font-family=Inter"],
});

function person(page) {
  const ui = {
    page,
    dialog: page.getByRole("dialog"),
    button: (name, within = page) => within.getByRole("button", { name, exact: true }),
    link: (name, within = page) => within.getByRole("link", { name, exact: true }),
    row: (text) => page.getByRole("row").filter({ has: page.getByText(text, { exact: true }) }),
    rows: (table) => page.getByRole("table", { name: table, exact: true }).locator("tbody tr"),
    sees: (text, within = page) => within.getByText(text).filter({ visible: true }).first().waitFor(),
    connection: (state) => page.locator(`[data-connection=${state}]`).waitFor(),
    /** Waits until nothing has been loading for two frames, and returns the page's time at the first of them. */
    loaded: () =>
      page.evaluate(async (patience) => {
        const calm = [];
        for (const end = performance.now() + patience; calm.length < 2;) {
          await new Promise(requestAnimationFrame);
          if (performance.now() > end) throw new Error("the page is still loading");
          if (document.querySelector("h1") && !document.querySelector("[aria-busy=true]")) calm.push(performance.now());
          else calm.length = 0;
        }
        return calm[0];
      }, PATIENCE_MS),
    async open(route) {
      await page.goto(`${PANEL}#/${route}`);
      return ui.loaded();
    },
    async click(name, within) {
      await ui.button(name, within).click();
      // A table under the pointer holds its rows.
      await page.mouse.move(0, 0);
    },
    async fill(fields, within = page) {
      for (const [label, value] of Object.entries(fields)) {
        const field = within.getByLabel(label, { exact: true });
        await ((await field.evaluate(({ tagName }) => tagName === "SELECT"))
          ? field.selectOption(value)
          : field.fill(value));
      }
    },
    /** Opens a dialog, fills it in, waits for what it `shows`, and submits it. */
    async act(name, fields = {}, { within, shows } = {}) {
      await ui.click(name, within);
      await ui.fill(fields, ui.dialog);
      if (shows) await ui.sees(shows, ui.dialog);
      await ui.click(name === "Cancel" ? "Yes, cancel it" : name, ui.dialog);
      await page.getByRole("dialog", { name, exact: true }).waitFor({ state: "hidden" });
    },
    async undo(text) {
      await ui.click("Undo", page.locator(".toast", { hasText: text }).last());
    },
  };
  return ui;
}

/** A test in a fresh browser profile, logged in as `client` unless that is null. Script errors and foreign requests fail it. */
export function story(name, tell, client = "admin") {
  if (!new RegExp(process.env.ONLY ?? "").test(name)) return;
  it(name, async (test) => {
    routeTo(1);
    const context = await browser.newContext({
      viewport: { width: 1280, height: 800 },
      timezoneId: "UTC",
      locale: "en-US",
      reducedMotion: "reduce",
    });
    context.setDefaultTimeout(PATIENCE_MS);
    const page = await context.newPage();
    const wrong = [];
    page.on("pageerror", (error) => wrong.push(error.stack));
    page.on("console", (message) => /Content.Security.Policy/.test(message.text()) && wrong.push(message.text()));
    page.on(
      "request",
      (request) => /^http/.test(request.url()) && !request.url().startsWith(PANEL) && wrong.push(request.url()),
    );
    try {
      if (client) {
        const headers = { origin: new URL(PANEL).origin };
        await context.request.post(`${PANEL}v1/session`, {
          headers,
          data: { client, password: PASSWORD },
          failOnStatusCode: true,
          maxRetries: 2,
        });
      }
      await tell(person(page), test);
      assert.deepEqual(wrong, []);
    } catch (error) {
      process.exitCode = 1;
      await page.screenshot({ path: join(folder, `${name.replace(/\W+/g, "-")}.png`) }).catch(() => {});
      test.diagnostic(`alerts: ${await page.getByRole("alert").allInnerTexts()}`);
      throw error;
    } finally {
      await context.close();
    }
  });
}
