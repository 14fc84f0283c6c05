// Runs the scenario described in tests/faktory/run with the npm package faktory-worker.
const assert = require("node:assert/strict");
const { Client, Worker } = require("faktory-worker");

async function main() {
  const client = new Client();
  const job = (word, at) => ({ jobtype: "Check", queue: "node", args: [word], retry: 0, at });
  const due = new Date(Date.now() + 1000);
  await client.push(job("later", due.toISOString()));
  await client.push(job("fail"));
  assert.deepEqual(await client.pushBulk([job("one"), job("twö")]), {});

  const seen = [];
  const worker = new Worker({ queues: ["node"], concurrency: 2 });
  await new Promise((resolve, reject) => {
    worker.on("error", reject);
    worker.register("Check", (word) => {
      if (seen.push(word) === 4) resolve();
      if (word === "fail") throw new Error("intentional failure");
      assert(word !== "later" || Date.now() >= due - 50, "a scheduled job ran early");
    });
    worker.work().catch(reject);
  });
  await worker.stop();
  assert.deepEqual(seen.sort(), ["fail", "later", "one", "twö"]);
  const { faktory } = await client.info();
  assert.deepEqual([faktory.total_processed, faktory.total_failures], [4, 1]);
  await client.flush();
  await client.close();
}

main();
