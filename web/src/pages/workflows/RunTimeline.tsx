import { useQueries } from "@tanstack/react-query";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { humanize } from "../../lib/format";
import { link, linkWithParams } from "../../lib/route";
import { millis } from "../../lib/time";
import type { Span } from "../../lib/timeline";
import { t } from "../../texts";
import { attemptSpan, optionalMillis, Timeline } from "../../ui/Timeline";
import { stepState } from "./steps";

/** Only a step that is a job keeps its attempts. Each list of attempts needs a request. */
const STEPS_WITH_ATTEMPTS_MAX = 10;

async function fetchAttempts(id: string, signal: AbortSignal) {
  const { attempts } = await call("get /v1/jobs/{id}/attempts", { id }, undefined, { signal });
  return attempts.toReversed().flatMap((attempt) => attemptSpan(`${id} attempt ${attempt.claim}`, attempt));
}

function noteOf(step: Api["Step"]) {
  const { state, attempts, waiting_on } = step;
  if (waiting_on?.reason === "backoff") return t.waiting.nextAttempt(attempts, step.attempts_max);
  // The row already says what a sleep or a fan-out waits for.
  if (waiting_on) return ["due_time", "child"].includes(waiting_on.reason) ? undefined : waiting_on.message;
  if (attempts > 1) return t.timeline.attempts(attempts);
  // A failed step shows its reason as its error.
  return state === "failed" ? undefined : step.reason;
}

function stepSpan(step: Api["Step"], attempts: Span[] = []): Span {
  const { id, state, waiting_on, child_run } = step;
  const error = state === "failed" ? step.reason : step.last_error;
  return {
    key: id,
    label: id,
    href: child_run ? link("runs", child_run) : linkWithParams({ step: id }),
    kind: step.job ? t.job.toLowerCase() : humanize(step.kind),
    state: stepState(step),
    started: millis((step.started ?? step.ended)!),
    ended: optionalMillis(step.ended),
    until: optionalMillis(waiting_on?.until),
    untilLabel: waiting_on ? (t.waiting.until[waiting_on.reason] ?? t.waiting.untilOther) : undefined,
    error: attempts.some((attempt) => attempt.error === error) ? undefined : error,
    note: noteOf(step),
    depth: step.parent ? 1 : 0,
  };
}

export function RunTimeline({ run, steps }: { run: Api["Run"]; steps: Api["Step"][] }) {
  const started = steps.filter((step) => step.started || step.state === "failed");
  const retried = started.filter((step) => step.attempts > 1 && step.job);
  const withAttempts = retried.slice(0, STEPS_WITH_ATTEMPTS_MAX);
  // If the attempts have expired or cannot be read, the step still shows its last error.
  const queries = useQueries({
    queries: withAttempts.map((step) => ({
      queryKey: ["step-attempts", step.job, step.attempts, stepState(step)],
      queryFn: ({ signal }: { signal: AbortSignal }) => fetchAttempts(step.job!, signal),
    })),
  });
  function spansOf(step: Api["Step"]) {
    const attempts = queries[withAttempts.indexOf(step)]?.data ?? [];
    return [stepSpan(step, attempts), ...attempts.map((attempt) => ({ ...attempt, depth: step.parent ? 2 : 1 }))];
  }

  // Child steps are sorted by state, so that a large fan-out folds into a few rows.
  const children = new Map<string, Api["Step"][]>(started.map(({ id }) => [id, []]));
  for (const step of started.toSorted((a, b) => stepState(a).localeCompare(stepState(b))))
    if (step.parent) children.get(step.parent)?.push(step);
  const spans = started
    .filter((step) => !step.parent)
    .sort((a, b) => millis((a.started ?? a.ended)!) - millis((b.started ?? b.ended)!))
    .flatMap((step) => [step, ...children.get(step.id)!].flatMap(spansOf));
  return <Timeline spans={spans} stopped={optionalMillis(run.ended)} />;
}
