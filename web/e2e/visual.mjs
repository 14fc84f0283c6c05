// Checks that every page is accessible and fits the width of a phone. With FULL_SIZE=1, whose data
// the screenshots in docs/img show, it also compares each page with them, in both themes.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import axe from "axe-core";
import { BILLING_PAGES, BILLING_URL } from "./billing.mjs";
import { uiTest } from "./browser.mjs";
import { FULL_SIZE } from "./cluster.mjs";
import { PAGES } from "./seed.mjs";
import { routeTo } from "./servers.mjs";

const THEMES = FULL_SIZE ? ["light", "dark"] : ["light"];
/** Fraction of a screenshot that may differ. IDs, times and charts change in every test run. */
const DIFF_RATIO_MAX = 0.06;

async function checkAccessibility(page) {
  if (await page.evaluate(() => !window.axe)) await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run({ preload: false, resultTypes: ["violations"] }));
  assert.deepEqual(
    violations.map(({ id, nodes: [node] }) => `${id}: ${node.html} ${node.failureSummary}`),
    [],
  );
}

/**
 * Runs in the browser. Compares the mean color of each 32-pixel tile in two PNGs, and returns the
 * fraction that differs visibly.
 */
async function diffRatio(screenshots) {
  const [expected, actual] = await Promise.all(
    screenshots.map(async (base64) => {
      const png = new Blob([Uint8Array.from(atob(base64), (char) => char.charCodeAt(0))]);
      const canvas = new OffscreenCanvas(40, 25).getContext("2d");
      canvas.drawImage(
        await createImageBitmap(png, { resizeWidth: 40, resizeHeight: 25, resizeQuality: "high" }),
        0,
        0,
      );
      return canvas.getImageData(0, 0, 40, 25).data;
    }),
  );
  return expected.filter((value, index) => Math.abs(value - actual[index]) > 12).length / (40 * 25 * 3);
}

async function checkScreenshot(page, name) {
  const path = fileURLToPath(new URL(`../../docs/img/${name}.png`, import.meta.url));
  const actual = await page.screenshot();
  if (process.env.UPDATE_PICTURES) writeFileSync(path, execFileSync("pngquant", ["--nofs", "128"], { input: actual }));
  assert(existsSync(path), `${path} is missing; set UPDATE_PICTURES=1 to create it`);
  const changed = await page.evaluate(diffRatio, [readFileSync(path, "base64"), actual.toString("base64")]);
  assert(
    changed <= DIFF_RATIO_MAX,
    `${Math.round(changed * 100)}% of ${path} differs; set UPDATE_PICTURES=1 to update it`,
  );
}

export function visualTests() {
  for (const [name, route] of Object.entries({ login: "", ...PAGES, ...BILLING_PAGES })) {
    uiTest(
      `appearance of ${name}`,
      async ({ page, open, waitForConnection }) => {
        if (name in BILLING_PAGES) routeTo(BILLING_URL);
        await open(route);
        if (name !== "login") await waitForConnection("live");
        assert.deepEqual(await page.getByRole("alert").allInnerTexts(), []);
        for (const colorScheme of THEMES) {
          await page.emulateMedia({ colorScheme });
          if (FULL_SIZE) await checkScreenshot(page, `${name}-${colorScheme}`);
          await checkAccessibility(page);
        }
        await page.setViewportSize({ width: 375, height: 700 });
        assert(
          (await page.evaluate(() => document.documentElement.scrollWidth)) <= 375,
          "the page overflows a 375 px viewport",
        );
      },
      name === "login" ? null : "admin",
    );
  }

  uiTest("dialogs are accessible and restore the focus", async ({ page, ...ui }) => {
    for (const [route, name] of [
      ["roles", "Find anything"],
      ["tasks", "Create task"],
      ["destinations", "Create destination"],
      ["destinations", "Allowed networks"],
      ["schedules", "Create schedule"],
      ["queues", "Create queue"],
      ["failures?failed=all", "Retry all"],
    ]) {
      await ui.open(route);
      await ui.button(name).press("Enter");
      await ui.waitUntilLoaded();
      for (const colorScheme of THEMES) await page.emulateMedia({ colorScheme }).then(() => checkAccessibility(page));
      await page.keyboard.press("Escape");
      await ui.button(name).and(page.locator(":focus")).waitFor();
    }
  });
}
