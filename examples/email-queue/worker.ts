// Sends the queued emails and the nightly report. Start as many copies as you need.
import { Boomerang, type Job, JobFailure, Worker } from "boomerang-sdk";

const DAY_MS = 24 * 60 * 60 * 1000;
const boomerang = new Boomerang({ url: process.env.BOOMERANG_URL });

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

async function send(job: Job): Promise<void> {
  const { to, subject } = job.payload as { to: string; subject: string };
  const status = await sendMail(to, subject);
  // Any error fails the attempt, and Boomerang retries the job unless the failure is permanent.
  if (status >= 500) throw new JobFailure(`SMTP status ${status}`, { permanent: true });
  if (status >= 400) throw new Error(`SMTP status ${status}`);
}

async function report(job: Job): Promise<void> {
  const { to } = job.payload as { to: string };
  let [sent, failed] = [0, 0];
  for await (const email of boomerang.listJobs({ queue: job.queue, name: "welcome" })) {
    if (!email.ended || email.ended.getTime() < Date.now() - DAY_MS) continue;
    if (email.state === "succeeded") sent++;
    if (email.state === "failed") failed++;
  }
  await boomerang.createJob({
    queue: job.queue,
    handler: "send",
    payload: { to, subject: `${sent} welcome emails sent, ${failed} failed` },
    // If this handler runs twice, it still queues one email.
    idempotencyKey: job.id,
  });
}

const options = { queues: "example-emails", concurrency: 4 };
const worker = new Worker(boomerang, { send, report }, options);
process.once("SIGTERM", () => worker.stop());
await worker.run();
