import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { link } from "../../lib/route";
import { isFinished } from "../../lib/states";
import { t } from "../../texts";
import { titleOf } from "../../ui/ItemLink";
import { ConfirmButton } from "../../ui/buttons";

export const jobState = (job: Api["Job"]) => (job.cancelling && job.state === "running" ? "cancelling" : job.state);

export function JobActions({ job }: { job: Api["Job"] }) {
  const { id, run } = job;
  // A step's job is retried by retrying its run.
  if (run && isFinished(job))
    return (
      <a className="button" href={link("runs", run)}>
        {t.jobs.openRun}
      </a>
    );
  if (!job.may_control || job.state === "succeeded") return null;
  // A child job is retried by retrying its parent.
  if (job.parent && isFinished(job)) return null;
  const force = job.may_be_undone;
  const question = (force ? t.jobs.retryUndoneQuestion : t.jobs.retryQuestion)(titleOf(job));
  const retry = () => call("post /v1/jobs/{id}/retry", { id }, { force }).then(() => t.jobs.retried);
  async function cancel() {
    const response = await call("post /v1/jobs/{id}/cancel", { id });
    return response.in_flight ? t.jobs.cancelling : t.jobs.cancelled;
  }
  return isFinished(job) ? (
    <ConfirmButton danger={force} label={t.retry} question={question} run={retry} />
  ) : (
    <ConfirmButton danger label={t.cancel} question={t.jobs.cancelQuestion(titleOf(job))} run={cancel} />
  );
}
