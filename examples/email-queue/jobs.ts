// The jobs that signup.ts and worker.ts share. Their handlers are in worker.ts.
import { defineJob } from "boomerang-sdk";

export const queue = "example-emails";
export const send = defineJob<{ to: string; subject: string }>("send", { queue });
export const report = defineJob<{ to: string }>("report", { queue });
