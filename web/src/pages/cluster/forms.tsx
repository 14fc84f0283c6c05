import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Field, Select } from "../../ui/fields";

export function MoveReplica({ group, nodes }: { group: Api["Group"]; nodes: Api["Node"][] }) {
  const holders = group.replicas.map((replica) => String(replica.node));
  const others = nodes.map((node) => String(node.id)).filter((id) => !holders.includes(id));
  const submit = (values: Values) =>
    call(
      "post /v1/groups/{id}/move",
      { id: group.id },
      { from: values.number("from")!, to: values.number("to")! },
    ).then(() => t.cluster.moving);
  return (
    <FormDialog title={t.cluster.move} submit={submit} disabled={others.length === 0}>
      {others.length === 0 ? (
        <p>{t.cluster.nowhere}</p>
      ) : (
        <div className="fields">
          <Select label={t.cluster.fromNode} name="from" options={holders} />
          <Select label={t.cluster.toNode} name="to" options={others} />
        </div>
      )}
    </FormDialog>
  );
}

export function Rebalance({ shards }: { shards: number }) {
  const submit = (values: Values) =>
    call("post /v1/cluster/rebalance", {}, { shards: values.number("shards")! }).then(() => t.cluster.rebalancing);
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
