import { changeKeyOverrides } from "../api/changeKeyOverrides";
import { call } from "../api/client";
import { usePermissions } from "../api/session";
import type { Api } from "../api/types";
import { link, listLink } from "../lib/route";
import { t } from "../texts";
import { SendSignal } from "./SendSignal";
import { Time } from "./Time";
import { TriggerTask } from "./TriggerTask";
import { ActionButton, ConfirmButton, DialogButton } from "./buttons";

/** The task, job or run that an action applies to. */
export interface WaitingItem {
  resource: "tasks" | "jobs" | "runs";
  id: string;
  title: string;
  state: string;
  queue?: string;
  isRecurring?: boolean;
  mayControl: boolean;
  /** Defaults to `mayControl`. */
  maySignal?: boolean;
}

interface Props {
  cause?: Api["WaitingOn"] | null;
  /** Without an item, no action is offered. */
  item?: WaitingItem;
  /** The error of the latest failed attempt. */
  error?: string;
  /** The number of the next attempt. */
  attempt?: number;
  attemptsMax?: number | null;
}

/** These waits end without anyone's help. */
const EXPECTED_REASONS: Api["WaitingReason"][] = ["due_time", "child", "order"];

/** Explains why an unfinished item waits and until when, and offers the action that releases it. */
export function Waiting({ cause, item, error, attempt, attemptsMax }: Props) {
  if (!cause) return null;
  const { reason, until, message = "" } = cause;
  // The attempt and its error say more than the message of a backoff.
  const detail = reason === "backoff" && attempt ? t.waiting.nextAttempt(attempt, attemptsMax) : message;
  return (
    <div className={`waiting notice ${EXPECTED_REASONS.includes(reason) ? "plain" : "warn"}`}>
      <div>
        <p>
          <strong>{t.waiting.reasons[reason]}</strong>
          {detail && `: ${detail}`}
        </p>
        {error && <p className="error">{error}</p>}
        {until ? (
          <p>
            {t.waiting.until[reason] ?? t.waiting.untilOther} <Time at={until} />
          </p>
        ) : (
          reason === "signal" && <p>{t.waiting.noDeadline}</p>
        )}
      </div>
      <div className="actions">{item && <Release cause={cause} item={item} />}</div>
    </div>
  );
}

function Release({ cause: { reason, subject = "" }, item }: { cause: Api["WaitingOn"]; item: WaitingItem }) {
  const mayResume = usePermissions().operate && reason === "paused";
  const { resource, id, queue, maySignal = item.mayControl } = item;
  // The subject is what the item waits for, such as `queue:emails`.
  const [, kind, name = ""] = /^(\w+):(.*)$/s.exec(subject) ?? [];
  const open = (label: string, href: string) => (
    <a className="button" href={href}>
      {label}
    </a>
  );
  switch (kind) {
    case "signal":
      if (!maySignal || resource === "tasks") return null;
      return (
        <DialogButton label={t.waiting.send(name)} dialog={<SendSignal resource={resource} id={id} signal={name} />} />
      );
    case "job":
      return open(t.waiting.openJob, link("jobs", name));
    case "run":
      return open(t.jobs.openRun, link("runs", name));
    case "queue":
      if (!mayResume) return open(t.waiting.openQueue, link("queues", name));
      return <Resume noun="queue" send={(verb) => call(`post /v1/queues/{name}/${verb}`, { name })} />;
    case "key":
      // A step does not know the queue of its job.
      if (!queue) return open(t.waiting.openJob, link("jobs", id));
      if (!mayResume) return open(t.waiting.openQueue, link("queues", queue));
      return <Resume noun="key" send={(verb) => changeKeyOverrides(queue, name, { paused: verb === "pause" })} />;
    case "destination":
      if (!mayResume) return open(t.waiting.openDestination, listLink("destinations", { name }));
      return <Resume noun="destination" send={(verb) => call(`post /v1/destinations/{name}/${verb}`, { name })} />;
    default:
      return item.mayControl && <ReleaseItem reason={reason} item={item} />;
  }
}

/** The action for an item that waits only because of its own state. */
function ReleaseItem({ reason, item }: { reason: Api["WaitingReason"]; item: WaitingItem }) {
  const { resource, id, title, state, isRecurring } = item;
  if (reason === "paused" && state === "paused" && resource !== "jobs") {
    const noun = resource === "runs" ? "run" : isRecurring ? "schedule" : "task";
    return <Resume noun={noun} send={(verb) => call(`post /v1/${resource}/{id}/${verb}`, { id })} />;
  }
  const dueMessage = () => t.waiting.due;
  const waitsForDueTime = reason === "due_time" && (state === "scheduled" || resource === "jobs");
  if (resource === "tasks") {
    // Triggering a recurring task adds an occurrence, and does not end a backoff.
    if (!waitsForDueTime && (reason !== "backoff" || isRecurring)) return null;
    const label = waitsForDueTime ? t.waiting.runNow : t.waiting.retryNow;
    return (
      <DialogButton
        label={label}
        dialog={<TriggerTask title={label} id={id} name={title} isRecurring={isRecurring} />}
      />
    );
  }
  if (waitsForDueTime) {
    const start = () => call(`patch /v1/${resource}/{id}`, { id }, { delay: "0s" }).then(dueMessage);
    return <ConfirmButton label={t.waiting.runNow} question={t.waiting.runNowQuestion(title)} run={start} />;
  }
  if (reason === "backoff" && resource === "jobs")
    return (
      <ActionButton label={t.waiting.retryNow} run={() => call("post /v1/jobs/{id}/retry", { id }).then(dueMessage)} />
    );
  return null;
}

function Resume({ noun, send }: { noun: string; send: (verb: "pause" | "resume") => Promise<unknown> }) {
  const run = () => send("resume").then(() => ({ text: t.resumed, undo: () => send("pause") }));
  return <ActionButton label={t.waiting.resume(noun)} run={run} />;
}
