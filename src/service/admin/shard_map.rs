//! Shows which node leads which shard, and which slots that owns, as far as this one knows.

use std::sync::Arc;

use boomerang_wire::proto::ShardMapRequest;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};

impl Operation<Node> for ShardMapRequest {
    async fn here(self, node: &Arc<Node>, _: Arc<Session>, respond: Respond<Self>) {
        respond(Ok(node.router.map()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn who_leads_what_is_shown_to_anybody_who_is_in() {
        let rig = TestNode::start().await;
        let map = rig.ask(&rig.stranger(), ShardMapRequest {}).await.unwrap();
        let leaders: Vec<u64> = map.shards.iter().map(|leader| leader.node_id).collect();
        assert_eq!((leaders, map.cluster.unwrap().node_id), (vec![1, 0], 1));
        let slots: Vec<_> = map.slots.iter().map(|range| (range.first, range.shard)).collect();
        assert_eq!(slots, [(0, 0), (2_048, 1)]);
    }
}
