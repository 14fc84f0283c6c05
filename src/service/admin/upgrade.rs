//! Has the cluster write in a newer format, once all its nodes know it; see [`boomerang_schema::format`].

use std::sync::Arc;

use boomerang_cluster::nodes::format_known_by_all;
use boomerang_shard::Act;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{UpgradeRequest, UpgradeResponse};

use super::administer;
use super::cluster::ANSWERS_WITHIN;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for UpgradeRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(upgrade(node, &session, self).await);
    }
}

async fn upgrade(node: &Node, session: &Session, request: UpgradeRequest) -> Result<UpgradeResponse, Problem> {
    let written = node.store.formats().written();
    let known = format_known_by_all(&node.cluster, &request.lost_nodes, ANSWERS_WITHIN).map_err(|node| {
        let text = format!("node {node} does not answer, and may be of an older release; nothing was changed. If it is lost for good, say so");
        Problem::new(Code::Conflict, text)
    })?;
    let to = written.max(known);
    if to > written && !request.dry_run {
        let note = format!("from format {} to {}", written.0, to.0);
        administer(node, session, Act::Upgrade(to), "cluster.upgrade", "", note).await?;
    }
    Ok(UpgradeResponse { from_format: written.0.into(), to_format: to.0.into(), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_cluster::{GroupRow, ReplicaAt};
    use boomerang_dispatch::propose::Ask;
    use boomerang_schema::format::{Format, TestField};
    use boomerang_schema::rows::BulkProgress;
    use boomerang_shard::{BulkStep, Request};
    use boomerang_store::formats::Formats;
    use boomerang_task::{GroupId, Owner};

    use super::*;
    use crate::test_util::{TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn a_cluster_is_upgraded_once_all_its_nodes_know_the_format() {
        let rig = TestNode::start_with_formats(Formats::new(Format::NEXT, Format::OLDEST, None)).await;
        let written = || rig.node.store.formats().written();
        let formats = |answer: UpgradeResponse| (answer.from_format, answer.to_format);
        let request = |dry_run| UpgradeRequest { dry_run, ..Default::default() };
        check("a client", &rig.refusal(&rig.client(), request(false)).await, Code::Unauthorized, "administrator");
        let (old, new) = (Format::OLDEST.0.into(), Format::NEXT.0.into());
        assert_eq!(formats(rig.ask(&rig.admin(), request(true)).await.unwrap()), (old, new));
        assert_eq!(written(), Format::OLDEST, "it was only asked what would happen");
        let cluster = &rig.node.cluster;
        let away = ReplicaAt { replica: 2, node_id: 2, voter: true };
        let row = GroupRow { epoch: 1, replicas: vec![away], next_replica: 3 };
        cluster.set_table([(GroupId(1), row)].into());
        check(
            "a node is away",
            &rig.refusal(&rig.admin(), request(false)).await,
            Code::Conflict,
            "node 2 does not answer",
        );
        let without = UpgradeRequest { lost_nodes: vec![2], ..Default::default() };
        assert_eq!(formats(rig.ask(&rig.admin(), without).await.unwrap()), (old, new));
        assert_eq!(written(), Format::NEXT);
        cluster.set_table([].into());
        assert_eq!(formats(rig.ask(&rig.admin(), request(false)).await.unwrap()), (new, new), "there is nothing newer");
    }

    #[tokio::test(start_paused = true)]
    async fn new_field_is_rejected_until_the_upgrade() {
        let node = TestNode::start_with_formats(Formats::new(Format::NEXT, Format::NEWEST, None)).await;
        let propose = |value| {
            let step = BulkStep::Advance(BulkProgress { test_field: TestField { value }, ..Default::default() });
            node.proposer().ask(GroupId::CLUSTER, Ask::Plain(Request::Bulk(Owner::default(), 1, Box::new(step))))
        };
        let (unset, set) = tokio::join!(propose(0), propose(1));
        unset.expect("other requests of the batch are not affected");
        check("a new field", &set.unwrap_err().into(), Code::Conflict, "boomtool cluster upgrade");
        node.ask(&node.admin(), UpgradeRequest::default()).await.unwrap();
        propose(1).await.unwrap();
    }
}
