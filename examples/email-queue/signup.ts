// Queues a welcome email for each address on the command line, and prints the outcome.
import { App } from "boomerang-sdk";

import { send } from "./jobs.js";

const app = new App();

for (const to of process.argv.slice(2)) {
  const options = { name: "welcome", idempotencyKey: `welcome-${to}` };
  const email = await app.enqueue(send, { to, subject: "Welcome" }, options);
  if (email.duplicate) {
    console.log(`${to}: already queued`);
    continue;
  }

  // A web application would respond now, without waiting for the job.
  const job = await app.client.waitForJob(email.id, { timeout: "30s" });
  const error = job.lastAttempt?.error;
  console.log(`${to}: ${job.state} in attempt ${job.attempt}${error ? `: ${error}` : ""}`);
}
