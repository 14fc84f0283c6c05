// The panel in Chromium, against a real cluster of three nodes: `scripts/panel.sh e2e`.
// docs/PANEL.md lists the variables.
// One process and this order, because all tests share the seeded cluster, and the last ones damage it.
import { after, describe } from "node:test";
import { browser } from "./browser.mjs";
import { stopServers } from "./servers.mjs";
import { looks } from "./looks.mjs";
import { speed } from "./speed.mjs";
import { tasks } from "./tasks.mjs";
import { work } from "./work.mjs";
import { access } from "./access.mjs";
import { faults } from "./faults.mjs";

describe("the panel", () => {
  after(() => browser.close().finally(stopServers));
  for (const part of [looks, speed, tasks, work, access, faults]) describe(part.name, part);
});
