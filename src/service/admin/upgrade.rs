//! Switches the cluster to a newer data format once all nodes support it. See
//! [`boomerang_schema::format`].

use boomerang_cluster::nodes::format_supported_by_all;
use boomerang_shard::AdminAction;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{UpgradeClusterRequest, UpgradeClusterResponse};

use super::administer;
use super::cluster::LIVENESS_TIMEOUT;
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

pub(crate) async fn upgrade(
    service: &Service,
    session: &Session,
    request: UpgradeClusterRequest,
) -> Result<UpgradeClusterResponse, Problem> {
    let node = &service.node;
    let current_format = node.store.formats().write_format();
    let supported = format_supported_by_all(&node.cluster, &request.lost_nodes, LIVENESS_TIMEOUT)
        .map_err(|node| {
        let text = format!(
            "node {node} is unreachable and may run an older release; nothing was changed. If it \
             is permanently lost, list it in lost_nodes (--lost)"
        );
        Problem::new(Code::Conflict, text)
    })?;
    let target = current_format.max(supported);
    if target > current_format && !request.dry_run {
        let note = format!("from format {} to {}", current_format.0, target.0);
        administer(node, session, AdminAction::Upgrade(target), "cluster.upgrade", "", note)
            .await?;
    }
    Ok(UpgradeClusterResponse {
        from_format: current_format.0.into(),
        to_format: target.0.into(),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use boomerang_cluster::{PlacementRow, ReplicaAssignment};
    use boomerang_core::{GroupId, Owner};
    use boomerang_dispatch::propose::Proposal;
    use boomerang_schema::format::{Format, TestField};
    use boomerang_schema::rows::BulkProgress;
    use boomerang_shard::{BulkStep, Request};
    use boomerang_store::formats::Formats;

    use super::*;
    use crate::test_util::{TestNode, assert_problem};

    #[tokio::test(start_paused = true)]
    async fn upgrade_requires_all_nodes_to_support_format() {
        let fixture =
            TestNode::start_with_formats(Formats::new(Format::NEXT, Format::OLDEST, None)).await;
        let current_format = || fixture.node.store.formats().write_format();
        let formats = |response: UpgradeClusterResponse| (response.from_format, response.to_format);
        let request = |dry_run| UpgradeClusterRequest { dry_run, ..Default::default() };
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), request(false)).await,
            Code::Unauthorized,
            "administrator",
        );
        let old = Format::OLDEST.0.into();
        let new = Format::NEXT.0.into();
        assert_eq!(
            formats(fixture.call(&fixture.admin(), request(true)).await.unwrap()),
            (old, new)
        );
        assert_eq!(current_format(), Format::OLDEST, "a dry run should change nothing");
        let cluster = &fixture.node.cluster;
        let unreachable_replica =
            ReplicaAssignment { replica: 2, node_id: 2, voter: true, store_id: None };
        let row = PlacementRow { epoch: 1, replicas: vec![unreachable_replica], next_replica: 3 };
        cluster.set_table([(GroupId(1), row)].into());
        assert_problem(
            "a node is down",
            &fixture.expect_rejection(&fixture.admin(), request(false)).await,
            Code::Conflict,
            "node 2 is unreachable",
        );
        let with_lost_node = UpgradeClusterRequest { lost_nodes: vec![2], ..Default::default() };
        assert_eq!(
            formats(fixture.call(&fixture.admin(), with_lost_node).await.unwrap()),
            (old, new)
        );
        assert_eq!(current_format(), Format::NEXT);
        cluster.set_table([].into());
        assert_eq!(
            formats(fixture.call(&fixture.admin(), request(false)).await.unwrap()),
            (new, new),
            "a second upgrade should change nothing"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn new_field_is_rejected_until_the_upgrade() {
        let node =
            TestNode::start_with_formats(Formats::new(Format::NEXT, Format::NEWEST, None)).await;
        let propose = |value| {
            let step = BulkStep::Advance(BulkProgress {
                test_field: TestField { value },
                ..Default::default()
            });
            node.proposer().submit_and_wait(
                GroupId::SYSTEM,
                Proposal::Plain(Request::Bulk(Owner::default(), 1, Box::new(step))),
            )
        };
        let (without_field, with_field) = tokio::join!(propose(0), propose(1));
        without_field.expect("a request without the new field should succeed in the same batch");
        assert_problem(
            "a new field",
            &with_field.unwrap_err().into(),
            Code::Conflict,
            "boomtool cluster upgrade",
        );
        node.call(&node.admin(), UpgradeClusterRequest::default()).await.unwrap();
        propose(1).await.unwrap();
    }
}
