// Queues a welcome email for each address on the command line, and prints the outcome.
import { Boomerang } from "boomerang-sdk";

const boomerang = new Boomerang({ url: process.env.BOOMERANG_URL });

for (const to of process.argv.slice(2)) {
  const { id, duplicate } = await boomerang.createJob({
    queue: "example-emails",
    handler: "send",
    name: "welcome",
    payload: { to, subject: "Welcome" },
    idempotencyKey: `welcome-${to}`,
  });
  if (duplicate) {
    console.log(`${to}: already queued`);
    continue;
  }

  // A web application would respond now, without waiting for the job.
  const job = await boomerang.waitForJob(id, { timeout: "30s" });
  const error = job.lastAttempt?.error;
  console.log(`${to}: ${job.state} in attempt ${job.attempt}${error ? `: ${error}` : ""}`);
}
