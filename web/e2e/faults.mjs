// Lost connections, lost nodes, and the page of the cluster.
import assert from "node:assert/strict";
import { story } from "./browser.mjs";
import { api, killNode, nodeUrl, PATIENCE_MS, reaches, startNodes, until } from "./cluster.mjs";
import { register } from "./seed.mjs";
import { routeTo } from "./servers.mjs";

/** Time for whole shards to be read or copied. */
const LONG_MS = 10 * PATIENCE_MS;

const groups = async () => (await api("GET groups")).groups;
const holds = (group, node) => group.replicas.some((replica) => replica.node === node);
const settled = (what, isSo = () => true) =>
  until(
    what,
    async () => {
      const all = await groups();
      return all.every(({ state }) => state === "ok") && isSo(all) && all;
    },
    LONG_MS,
  );

export function faults() {
  story("a lost connection is shown, and what was missed comes with the next", async (ui) => {
    await register({ name: "offline-a" });
    await ui.open("tasks?name=offline");
    await ui.connection("live");
    routeTo(null);
    await ui.connection("lost");
    await ui.click("Pause", ui.row("offline-a"));
    await ui.sees("may or may not have been done");
    await register({ name: "offline-b" });
    routeTo(1);
    await ui.connection("live");
    await ui.row("offline-b").waitFor();
  });

  story("when its node dies the panel goes on at another, and says what is wrong", async (ui, test) => {
    test.after(() => startNodes(3));
    routeTo(3);
    await ui.open("");
    await ui.connection("live");
    killNode(3);
    await ui.connection("lost");
    routeTo(2);
    await ui.connection("live");
    await ui.sees("Node 3 does not answer");
    const path = `tasks/${(await register({})).id}`;
    await ui.open(path);
    await ui.click("Pause");
    await reaches(path, "paused");
  });

  story("replicas are verified", async (ui) => {
    await settled("all groups are well");
    await ui.open("cluster");
    await ui.click("Verify all");
    await ui.dialog.getByText("All replicas agree").waitFor({ timeout: LONG_MS });
  });

  story("a single group is verified", async ({ page, ...ui }) => {
    const { id } = (await settled("all groups are well"))[1];
    const asked = new Set();
    page.on("request", (request) => {
      const [, group] = /groups\/(\d+)\/verify/.exec(request.url()) ?? [];
      if (group) asked.add(Number(group));
    });
    await ui.open("cluster");
    await ui.click("Verify", ui.rows("Groups").nth(1));
    await ui.dialog.getByText("All replicas agree").waitFor({ timeout: LONG_MS });
    assert.deepEqual([...asked], [id]);
  });

  story("a fourth node gets a replica, is drained and forgotten; shards are added", async (ui) => {
    await startNodes(4);
    // The cluster moves replicas by itself until the loads are about even.
    const all = await settled("node 4 has its share", (all) => {
      const loads = [1, 2, 3, 4].map((node) => all.filter((group) => holds(group, node)).length);
      return Math.max(...loads) - Math.min(...loads) <= 2;
    });
    const { id } = all.find((group) => !holds(group, 4));
    await ui.open("cluster");
    await ui.act("Move", { "To node": "4" }, { within: ui.rows("Groups").nth(id) });
    await ui.sees("The move has started");
    const within = ui.row(new URL(nodeUrl(4)).host);
    await ui.act("Drain", {}, { within });
    await ui.click("End drain", within);
    await ui.act("Drain", {}, { within });
    await within.getByText(/^0 to move/).waitFor({ timeout: LONG_MS });
    killNode(4);
    await ui.click("Forget", within);
    // Refused until its lease in etcd has run out.
    await until(
      "node 4 is forgotten",
      async () => {
        await ui.click("Forget", ui.dialog);
        await ui.loaded();
        return ui.dialog.isHidden();
      },
      LONG_MS,
    );
    await ui.act("Rebalance", { Shards: String(all.length) });
    await ui.rows("Groups").nth(all.length).waitFor();
  });
}
