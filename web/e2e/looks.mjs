// Every page in both themes: accessible, much like its picture in docs/img, and no wider than a phone.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import axe from "axe-core";
import { story } from "./browser.mjs";
import { PAGES } from "./seed.mjs";

const THEMES = ["light", "dark"];
/** Share of a picture that may differ: ids, times and charts do in every run. */
const CHANGED_MAX = 0.06;

async function checkAccessibility(page) {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run({ preload: false, resultTypes: ["violations"] }));
  assert.deepEqual(
    violations.map(({ id, nodes: [node] }) => `${id}: ${node.html} ${node.failureSummary}`),
    [],
  );
}

/** Runs in the browser: the share of 32-pixel tiles whose mean colour differs visibly between two PNGs. */
async function changedShare(pictures) {
  const [before, now] = await Promise.all(
    pictures.map(async (base64) => {
      const png = new Blob([Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0))]);
      const canvas = new OffscreenCanvas(40, 25).getContext("2d");
      canvas.drawImage(
        await createImageBitmap(png, { resizeWidth: 40, resizeHeight: 25, resizeQuality: "high" }),
        0,
        0,
      );
      return canvas.getImageData(0, 0, 40, 25).data;
    }),
  );
  return before.filter((value, at) => Math.abs(value - now[at]) > 12).length / (40 * 25 * 3);
}

async function checkPicture(page, name) {
  const path = fileURLToPath(new URL(`../../docs/img/${name}.png`, import.meta.url));
  const now = await page.screenshot();
  if (process.env.UPDATE_PICTURES) writeFileSync(path, execFileSync("pngquant", ["--nofs", "128"], { input: now }));
  assert(existsSync(path), `${path} is missing; UPDATE_PICTURES=1 writes it`);
  const changed = await page.evaluate(changedShare, [readFileSync(path, "base64"), now.toString("base64")]);
  assert(changed <= CHANGED_MAX, `${Math.round(changed * 100)} % of ${path} differ; UPDATE_PICTURES=1 accepts that`);
}

export function looks() {
  for (const [name, route] of Object.entries({ login: "", ...PAGES })) {
    story(
      `picture of ${name}`,
      async ({ page, open, connection }) => {
        await open(route);
        if (name !== "login") await connection("live");
        assert.deepEqual(await page.getByRole("alert").allInnerTexts(), []);
        for (const colorScheme of THEMES) {
          await page.emulateMedia({ colorScheme });
          await checkPicture(page, `${name}-${colorScheme}`);
          await checkAccessibility(page);
        }
        await page.setViewportSize({ width: 375, height: 700 });
        assert((await page.evaluate(() => document.documentElement.scrollWidth)) <= 375, "it is wider than a phone");
      },
      name === "login" ? null : "admin",
    );
  }

  story("dialogs are accessible and give the focus back", async ({ page, ...ui }) => {
    for (const [route, name] of [
      ["roles", "Find anything"],
      ["tasks", "Register task"],
      ["schedules", "Create schedule"],
    ]) {
      await ui.open(route);
      await ui.button(name).press("Enter");
      await ui.loaded();
      for (const colorScheme of THEMES) await page.emulateMedia({ colorScheme }).then(() => checkAccessibility(page));
      await page.keyboard.press("Escape");
      await ui.button(name).and(page.locator(":focus")).waitFor();
    }
  });
}
