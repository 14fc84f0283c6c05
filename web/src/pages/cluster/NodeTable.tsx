import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { sum } from "../../lib/format";
import { listLink } from "../../lib/route";
import { formatDuration } from "../../lib/time";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { QueryView } from "../../ui/QueryView";
import { Meter } from "../../ui/Meter";
import { Card, DetailList } from "../../ui/Page";
import { Table } from "../../ui/Table";
import { ActionButton, ConfirmButton } from "../../ui/buttons";

function stateOf(node: Api["Node"]) {
  if (!node.reachable) return "down";
  if (node.stall) return "stalled";
  if (node.corruption) return "corrupt";
  return (["stopping", "disk_low", "draining"] as const).find((state) => node[state]) ?? "up";
}

export function NodeTable({ manageable }: { manageable?: boolean }) {
  const query = useApi("get /v1/nodes", {}, { pollMs: 2000 });
  return (
    <QueryView query={query}>
      {({ nodes, cluster, placement, format }) => (
        <Card title={t.cluster.nodes} actions={<small>{t.cluster.summary(cluster, placement, format)}</small>}>
          <Table
            label={t.cluster.nodes}
            rows={nodes}
            rowKey={(node) => node.id}
            columns={[
              [
                t.cluster.node,
                (node) => (
                  <>
                    {node.id} <small>{node.zone}</small>
                  </>
                ),
              ],
              [t.state, (node) => <Badge state={stateOf(node)} />],
              [
                t.cluster.shardsLed,
                (node) => (
                  <a href={listLink("cluster", { leader: node.id })}>
                    <Meter value={node.leads} max={sum(nodes.map(({ leads }) => leads))} />
                  </a>
                ),
                2.6,
              ],
              [
                t.cluster.replicas,
                (node) => (
                  <a href={listLink("cluster", { node: node.id })}>
                    {node.draining ? t.cluster.replicasToMove(node.replicas) : node.replicas}
                  </a>
                ),
              ],
              [
                t.cluster.clockOffset,
                ({ reachable, clock_ahead_us: us }) =>
                  reachable && (us < 0 ? "−" : "+") + formatDuration(Math.abs(us) / 1000),
              ],
              [t.address, (node) => <code>{node.http}</code>, 3],
              [t.version, (node) => node.version, 1.5],
            ]}
            expansion={({ stall, corruption }) =>
              (stall || corruption) && (
                <div className="notice bad">
                  <DetailList
                    items={[
                      [t.cluster.stall, stall],
                      [t.cluster.corruption, corruption],
                    ]}
                  />
                </div>
              )
            }
            actions={manageable && ((node) => <Actions node={node} />)}
          />
        </Card>
      )}
    </QueryView>
  );
}

function Actions({ node: { id, draining, reachable } }: { node: Api["Node"] }) {
  const undrain = () => call("post /v1/nodes/{id}/undrain", { id }).then(() => t.cluster.undrained);
  const drain = () =>
    call("post /v1/nodes/{id}/drain", { id }).then(() => ({ text: t.cluster.draining, undo: undrain }));
  return (
    <>
      {draining ? (
        <ActionButton label={t.cluster.endDrain} run={undrain} />
      ) : (
        <ConfirmButton label={t.drain} question={t.cluster.drainQuestion(id)} run={drain} />
      )}
      {!reachable && (
        <ConfirmButton
          danger
          label={t.cluster.forget}
          question={t.cluster.forgetQuestion(id)}
          run={() => call("post /v1/nodes/{id}/forget", { id }).then(() => t.cluster.forgotten)}
        />
      )}
    </>
  );
}
