import { useApi } from "../../api/queries";
import { type Rights, useRights } from "../../api/session";
import { link, listLink } from "../../lib/route";
import { t } from "../../texts";
import { Loaded } from "../../ui/Loaded";

export const overdueLink = () => listLink("tasks", { due_before: new Date().toISOString() });

function placeOf(kind: string, may: Rights) {
  if (kind === "overdue") return overdueLink();
  if (kind === "dead_letters") return link("dead-letters");
  if (kind === "quota") return link("quotas");
  return may.steer ? link("cluster") : undefined;
}

/** What is wrong right now, in words. */
export function Alarms() {
  const query = useApi("get /v1/alarms", {});
  const may = useRights();
  return (
    <Loaded query={query}>
      {({ alarms }) =>
        alarms.length === 0
          ? !query.error && <p className="notice good">{t.overview.allWell}</p>
          : alarms.map(({ kind, severity, text, advice }, at) => (
              <div key={at} className={`notice ${severity === "critical" ? "bad" : "warn"}`}>
                <a href={placeOf(kind, may)}>
                  <strong>{text}</strong>
                </a>
                <p>{advice}</p>
              </div>
            ))
      }
    </Loaded>
  );
}
