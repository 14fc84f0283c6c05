import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, Select } from "../../ui/fields";
import { shardName } from "./shardName";

export function MoveReplica({ group, nodes }: { group: Api["RaftGroup"]; nodes: Api["Node"][] }) {
  const sourceNodes = group.replicas.map((replica) => String(replica.node));
  const targetNodes = nodes.map((node) => String(node.id)).filter((id) => !sourceNodes.includes(id));
  const submit = (values: FormValues) =>
    call(
      "post /v1/groups/{shard}/move",
      { shard: shardName(group) },
      { from: values.number("from")!, to: values.number("to")! },
    ).then(() => t.cluster.moveStarted);
  return (
    <FormDialog title={t.cluster.move} submit={submit} disabled={targetNodes.length === 0}>
      {targetNodes.length === 0 ? (
        <p>{t.cluster.noTargetNode}</p>
      ) : (
        <div className="fields">
          <Select label={t.cluster.fromNode} name="from" options={sourceNodes} />
          <Select label={t.cluster.toNode} name="to" options={targetNodes} />
        </div>
      )}
    </FormDialog>
  );
}

export function Rebalance({ shards }: { shards: number }) {
  const submit = (values: FormValues) =>
    call("post /v1/cluster/rebalance", {}, { shards: values.number("shards")! }).then(() => t.cluster.rebalanceStarted);
  return (
    <FormDialog danger title={t.cluster.rebalance} submit={submit}>
      <Field
        type="number"
        label={t.cluster.shards}
        name="shards"
        min={shards}
        initial={shards}
        hint={t.cluster.shardsHint}
        required
      />
    </FormDialog>
  );
}
