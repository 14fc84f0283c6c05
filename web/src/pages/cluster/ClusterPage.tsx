import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { formatNumber } from "../../lib/format";
import { route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Filters } from "../../ui/Filters";
import { QueryView } from "../../ui/QueryView";
import { EmptyState, Page } from "../../ui/Page";
import { Table } from "../../ui/Table";
import { DialogButton } from "../../ui/buttons";
import { LoadTable } from "./LoadTable";
import { NodeTable } from "./NodeTable";
import { RebalanceNotice } from "./RebalanceNotice";
import { VerifyDialog } from "./VerifyDialog";
import { MoveReplica, Rebalance } from "./forms";
import { shardName } from "./shardName";

export function ClusterPage() {
  const query = useApi("get /v1/groups", {}, { pollMs: 2000 });
  const cluster = useApi("get /v1/nodes", {}).data;
  const manageable = cluster?.placement === "etcd";
  const { state, node, leader } = route.use().search;
  const all = query.data?.groups ?? [];
  // The system shard does not count.
  const shardCount = all.length - 1;
  const groups = all.filter(
    (group) =>
      (!state || group.state === state) &&
      (!leader || group.leader === Number(leader)) &&
      (!node || group.replicas.some((replica) => replica.node === Number(node))),
  );
  return (
    <Page
      title={t.clusterTitle}
      actions={
        all.length > 0 && (
          <>
            <DialogButton label={t.cluster.rebalance} dialog={<Rebalance shards={shardCount} />} />
            <DialogButton label={t.cluster.verifyAll} dialog={<VerifyDialog shards={all.map(shardName)} />} />
          </>
        )
      }
    >
      <RebalanceNotice />
      <NodeTable manageable={manageable} />
      <LoadTable />
      <Filters
        filters={[
          { name: "state", label: t.state, options: ["ok", "moving", "under_replicated", "no_leader", "stopped"] },
          { name: "node", label: t.cluster.node },
          { name: "leader", label: t.cluster.leader },
        ]}
      />
      <QueryView query={query}>
        {() => (
          <Table
            key={[state, node, leader].join()}
            label={t.cluster.shards}
            rows={groups}
            rowKey={shardName}
            columns={[
              [t.cluster.shard, shardName, 2.6],
              [t.state, (group) => <Badge state={group.state} />, 2.8],
              [t.cluster.term, (group) => group.term, 1.2],
              [
                t.cluster.replicas,
                (group) => (
                  <span className="wrap">
                    {group.replicas.map((replica) => (
                      <ReplicaChip key={replica.id} replica={replica} isLeader={replica.node === group.leader} />
                    ))}
                  </span>
                ),
                8,
              ],
            ]}
            actions={(group) => (
              <>
                {manageable && (
                  <DialogButton label={t.cluster.move} dialog={<MoveReplica group={group} nodes={cluster.nodes} />} />
                )}
                <DialogButton label={t.cluster.verify} dialog={<VerifyDialog shards={[shardName(group)]} />} />
              </>
            )}
            empty={<EmptyState text={t.noMatches} />}
          />
        )}
      </QueryView>
    </Page>
  );
}

function ReplicaChip({
  replica: { node, coming, leaving, stuck, lost, lag },
  isLeader,
}: {
  replica: Api["Replica"];
  isLeader: boolean;
}) {
  const details = [
    t.cluster.nodeName(node),
    isLeader && t.cluster.isLeader,
    coming && t.cluster.joining,
    leaving && t.cluster.leaving,
    stuck && t.cluster.stuck,
    lost && t.cluster.lost,
    lag && t.cluster.behind(formatNumber(lag)),
  ];
  const tone = stuck || lost ? "bad" : coming || leaving ? "busy" : isLeader ? "good" : "plain";
  return <span className={`chip ${tone}`}>{details.filter(Boolean).join(" · ")}</span>;
}
