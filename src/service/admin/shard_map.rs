//! Returns this node's view of each shard's leader and slots.

use std::sync::Arc;

use boomerang_wire::proto::GetShardMapRequest;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};

impl Operation<Node> for GetShardMapRequest {
    async fn execute_local(self, node: &Arc<Node>, _: Arc<Session>, respond: Respond<Self>) {
        respond(Ok(node.router.shard_map()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn any_authenticated_client_can_read_shard_map() {
        let fixture = TestNode::start().await;
        let map = fixture.call(&fixture.other_client(), GetShardMapRequest {}).await.unwrap();
        let leaders: Vec<u64> = map.shards.iter().map(|leader| leader.node_id).collect();
        assert_eq!((leaders, map.cluster.unwrap().node_id), (vec![1, 0], 1));
        let slots: Vec<_> = map.slots.iter().map(|range| (range.first, range.shard)).collect();
        assert_eq!(slots, [(0, 0), (2_048, 1)]);
    }
}
