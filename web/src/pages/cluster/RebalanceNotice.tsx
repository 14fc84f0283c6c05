import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { t } from "../../texts";
import { Meter } from "../../ui/Meter";
import { ActionButton } from "../../ui/buttons";

/** Shows a rebalance that has not spread the slots evenly yet. */
export function RebalanceNotice() {
  const status = useApi("get /v1/cluster/rebalance", {}, { pollMs: 2000 }).data;
  if (!status || status.state === "balanced") return null;
  const { state, slots_moved, slots_left, problem } = status;
  const cancel = () => call("post /v1/cluster/rebalance/cancel", {}).then(() => t.cluster.rebalanceCancelled);
  return (
    <div role="status" className="notice stack">
      {state === "moving" ? (
        <>
          <strong>{t.cluster.slotsMoved}</strong>
          <Meter value={slots_moved} max={slots_moved + slots_left} />
          <ActionButton label={t.cluster.cancelRebalance} run={cancel} />
        </>
      ) : (
        <p>{t.cluster.rebalanceCancelled}</p>
      )}
      {problem && <p>{problem}</p>}
    </div>
  );
}
