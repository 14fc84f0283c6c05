import { useApi } from "../../api/queries";
import { type Permissions, usePermissions } from "../../api/session";
import { link, listLink } from "../../lib/route";
import { t } from "../../texts";
import { QueryView } from "../../ui/QueryView";

export const overdueLink = () => listLink("tasks", { state: "unfinished", due_before: new Date().toISOString() });

function alarmLink(kind: string, can: Permissions) {
  if (kind === "overdue") return overdueLink();
  if (kind === "dead_letters") return link("dead-letters");
  if (kind === "no_handler") return link("workers");
  if (kind === "quota") return link("quotas");
  return can.manageCluster ? link("cluster") : undefined;
}

/** Lists the active alarms, each with its advice and a link to the relevant page. */
export function Alarms() {
  const query = useApi("get /v1/alarms", {});
  const can = usePermissions();
  return (
    <QueryView query={query}>
      {({ alarms }) =>
        alarms.length === 0
          ? !query.error && <p className="notice good">{t.overview.noAlarms}</p>
          : alarms.map(({ kind, severity, text, advice }, index) => (
              <div key={index} className={`notice ${severity === "critical" ? "bad" : "warn"}`}>
                <a href={alarmLink(kind, can)}>
                  <strong>{text}</strong>
                </a>
                <p>{advice}</p>
              </div>
            ))
      }
    </QueryView>
  );
}
