import type { Api } from "../../api/types";
import { t } from "../../texts";

/** A schedule's own page needs its name, which is unique only for one client. */
export const PAGE_OF_KIND = {
  task: "tasks",
  schedule: "tasks",
  job: "jobs",
  run: "runs",
  dead_letter: "dead-letters",
} as const;

export const describeGap = ({ kind, reason }: Api["SearchGap"]) => `${t.search.kinds[kind]}s: ${reason}`;

/** Warns that more items may match. Each of `gaps` names a source and what went wrong. */
export function IncompleteNotice({ gaps }: { gaps: string[] }) {
  if (gaps.length === 0) return null;
  return (
    <div role="alert" className="notice warn">
      <strong>{t.search.incomplete}</strong>
      {gaps.map((gap) => (
        <p key={gap}>{gap}</p>
      ))}
    </div>
  );
}
