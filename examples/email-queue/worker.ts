// Sends the queued emails and the nightly report. Start as many copies as you need.
import { App, JobFailure } from "boomerang-sdk";

import { queue, report, send } from "./jobs.js";

const DAY_MS = 24 * 60 * 60 * 1000;
const app = new App();

/** Stands in for your mail provider. One mailbox does not exist, and one is busy at first. */
let isBusy = true;
async function sendMail(to: string, subject: string): Promise<number> {
  if (to === "nobody@example.com") return 550;
  if (to === "bob@example.com" && isBusy) {
    isBusy = false;
    return 450;
  }
  console.log(`email to ${to}: ${subject}`);
  return 250;
}

async function countEmails(): Promise<{ sent: number; failed: number }> {
  const counts = { sent: 0, failed: 0 };
  const endedAfter = new Date(Date.now() - DAY_MS);
  for await (const { state } of app.client.listJobs({ queue, name: "welcome", endedAfter })) {
    if (state === "succeeded") counts.sent++;
    if (state === "failed") counts.failed++;
  }
  return counts;
}

app.job(send, async (_ctx, { to, subject }) => {
  const status = await sendMail(to, subject);
  // Any error fails the attempt, and Boomerang retries the job unless the failure is permanent.
  if (status >= 500) throw new JobFailure(`SMTP status ${status}`, { permanent: true });
  if (status >= 400) throw new Error(`SMTP status ${status}`);
});

app.job(report, async (ctx, { to }) => {
  // However often this handler runs, it uses the stored counts and starts one child job.
  const { sent, failed } = await ctx.step("count", countEmails);
  await ctx.call(send, { to, subject: `${sent} welcome emails sent, ${failed} failed` });
});

const worker = app.worker({ concurrency: 4 });
process.once("SIGTERM", () => worker.stop());
await worker.run();
