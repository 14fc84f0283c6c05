import { usePermissions } from "../../api/session";
import { HOUR, MINUTE } from "../../lib/time";
import { t } from "../../texts";
import { Page } from "../../ui/Page";
import { DialogButton } from "../../ui/buttons";
import { NodeTable } from "../cluster/NodeTable";
import { CreateTask } from "../tasks/forms";
import { Alarms } from "./Alarms";
import { Histogram } from "./Histogram";
import { Rates } from "./Rates";
import { BusiestQueues, WorkTiles } from "./work";

export function Overview() {
  const can = usePermissions();
  return (
    <Page
      title={t.overviewTitle}
      actions={can.create && <DialogButton primary label={t.createTask} dialog={<CreateTask />} />}
    >
      <Alarms />
      {can.view && (
        <>
          <Rates />
          <WorkTiles />
          <div className="columns">
            <Histogram title={t.overview.nextHour} bucket={MINUTE} buckets={60} />
            <Histogram title={t.overview.nextWeek} bucket={6 * HOUR} buckets={28} />
          </div>
          <BusiestQueues />
        </>
      )}
      {can.manageCluster && <NodeTable />}
    </Page>
  );
}
