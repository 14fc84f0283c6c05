// Browser setup, and helpers that locate elements by accessible role and name, as a user would.
import assert from "node:assert/strict";
import { join } from "node:path";
import { it } from "node:test";
import { chromium } from "playwright-core";
import { failureDir, FULL_SIZE, PASSWORD, TIMEOUT_MS } from "./cluster.mjs";
import { PANEL, routeTo } from "./servers.mjs";

export const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
  // A fixed font keeps screenshots the same on every machine.
  args: ["--system-font-family=Inter"],
});

/** The dialogs whose submit button differs from their title. */
const SUBMIT_LABELS = { Cancel: "Yes, cancel it", Edit: "Save", Override: "Save", "Allowed networks": "Save" };
const VIEWPORT = { width: 1280, height: 800 };
/** Script errors, CSP violations and requests outside the panel's URL during the current test. */
let problems = [];

/** Opens a page in a fresh browser profile. */
async function newPage() {
  const context = await browser.newContext({
    viewport: VIEWPORT,
    timezoneId: "UTC",
    locale: "en-US",
    reducedMotion: "reduce",
  });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  page.on("pageerror", (error) => problems.push(error.stack));
  page.on("console", (message) => /Content.Security.Policy/.test(message.text()) && problems.push(message.text()));
  page.on(
    "request",
    (request) => /^http/.test(request.url()) && !request.url().startsWith(PANEL) && problems.push(request.url()),
  );
  return page;
}

// A fresh profile takes longer than most tests. Only the full-size run, which measures cold loads
// and the heap, gives each test its own.
const sharedPage = FULL_SIZE ? undefined : await newPage();

async function resetPage(page) {
  if (page.url().startsWith(PANEL)) await page.evaluate(() => [localStorage, sessionStorage].forEach((s) => s.clear()));
  await page.goto("about:blank");
  await page.context().clearCookies();
  await page.setViewportSize(VIEWPORT);
  await page.emulateMedia({ colorScheme: "light" });
}

function createUi(page) {
  const ui = {
    page,
    dialog: page.getByRole("dialog"),
    button: (name, within = page) => within.getByRole("button", { name, exact: true }),
    link: (name, within = page) => within.getByRole("link", { name, exact: true }),
    row: (text) => page.getByRole("row").filter({ has: page.getByText(text, { exact: true }) }),
    rows: (table) => page.getByRole("table", { name: table, exact: true }).locator("tbody tr"),
    expectText: (text, within = page) => within.getByText(text).filter({ visible: true }).first().waitFor(),
    waitForConnection: (state) => page.locator(`[data-connection=${state}]`).waitFor(),
    /**
     * Waits for two consecutive frames with nothing loading. Returns the page's `performance.now()`
     * at the first one.
     */
    waitUntilLoaded: () =>
      page.evaluate(async (timeoutMs) => {
        const idleFrames = [];
        for (const end = performance.now() + timeoutMs; idleFrames.length < 2;) {
          await new Promise(requestAnimationFrame);
          if (performance.now() > end) throw new Error("the page is still loading");
          if (document.querySelector("h1") && !document.querySelector("[aria-busy=true]"))
            idleFrames.push(performance.now());
          else idleFrames.length = 0;
        }
        return idleFrames[0];
      }, TIMEOUT_MS),
    async open(route) {
      await page.goto(`${PANEL}#/${route}`);
      return ui.waitUntilLoaded();
    },
    async click(name, within) {
      await ui.button(name, within).click();
      // Move the pointer away, because a hovered table freezes its rows.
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
    /** Opens a dialog, fills it in, waits for `expectedText` if given, and submits it. */
    async submitDialog(name, fields = {}, { within, expectedText } = {}) {
      await ui.click(name, within);
      await ui.fill(fields, ui.dialog);
      if (expectedText) await ui.expectText(expectedText, ui.dialog);
      await ui.click(SUBMIT_LABELS[name] ?? name, ui.dialog);
      await page.getByRole("dialog", { name, exact: true }).waitFor({ state: "hidden" });
    },
    async undo(text) {
      await ui.click("Undo", page.locator(".toast", { hasText: text }).last());
    },
  };
  return ui;
}

/** Defines a test that starts on a blank page, logged in as `client` unless it is null. */
export function uiTest(name, body, client = "admin") {
  if (!new RegExp(process.env.ONLY ?? "").test(name)) return;
  it(name, async (test) => {
    routeTo(1);
    const page = sharedPage ?? (await newPage());
    problems = [];
    try {
      if (client) {
        const headers = { origin: new URL(PANEL).origin };
        await page.request.post(`${PANEL}v1/session`, {
          headers,
          data: { client, password: PASSWORD },
          failOnStatusCode: true,
          maxRetries: 2,
        });
      }
      await body(createUi(page), test);
      assert.deepEqual(problems, []);
    } catch (error) {
      process.exitCode = 1;
      await page.screenshot({ path: join(failureDir, `${name.replace(/\W+/g, "-")}.png`) }).catch(() => {});
      test.diagnostic(`alerts: ${await page.getByRole("alert").allInnerTexts()}`);
      throw error;
    } finally {
      await (sharedPage ? resetPage(page) : page.context().close());
    }
  });
}
