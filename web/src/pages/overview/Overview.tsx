import { useRights } from "../../api/session";
import { HOUR, MINUTE } from "../../lib/time";
import { t } from "../../texts";
import { Page } from "../../ui/Page";
import { Open } from "../../ui/buttons";
import { NodeTable } from "../cluster/NodeTable";
import { RegisterTask } from "../tasks/forms";
import { Alarms } from "./Alarms";
import { Histogram } from "./Histogram";
import { Rates } from "./Rates";

export function Overview() {
  const may = useRights();
  return (
    <Page
      title={t.overviewTitle}
      actions={may.register && <Open primary label={t.registerTask} dialog={<RegisterTask />} />}
    >
      <Alarms />
      {may.see && (
        <>
          <Rates />
          <div className="columns">
            <Histogram title={t.overview.nextHour} bucket={MINUTE} buckets={60} />
            <Histogram title={t.overview.nextWeek} bucket={6 * HOUR} buckets={28} />
          </div>
        </>
      )}
      {may.steer && <NodeTable />}
    </Page>
  );
}
