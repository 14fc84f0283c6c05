//! The one way for a lower layer to run the handler of a feature.

use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_wire::peer::{
    EraseShardRequest, EraseShardResponse, NotifyRequest, NotifyResponse, PartitionRequest,
    PartitionResponse, PlaceRunRequest, PlaceRunResponse, RecordOutcomeRequest,
    RecordOutcomeResponse, RememberTargetRequest, RememberTargetResponse, ShardFeedRequest,
    ShardFeedResponse, WorkerBatchRequest, WorkerBatchResponse,
};
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;

use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::response::Pending;
use crate::scan::Part;

/// Runs request handlers on this node. Handlers call routing, and routing calls a handler when this
/// node is the leader, so routing gets the handlers through this trait. [`crate::api`] implements
/// it.
pub(crate) trait Executor: Send + Sync {
    /// Authorizes, routes and executes a request. The other methods only execute one.
    fn call(self: Arc<Self>, session: Arc<Session>, request: Box<Payload>)
    -> Pending<Box<Payload>>;

    fn run(self: Arc<Self>, session: Arc<Session>, request: Box<Payload>) -> Pending<Box<Payload>>;

    /// Reads the data in `groups`: this node's partial result for a scatter-gather request.
    fn read_part(
        &self,
        session: &Session,
        request: &Payload,
        groups: &[GroupId],
    ) -> Result<Part<Bytes>, Problem>;

    // The requests that only nodes send.

    fn partition(
        self: Arc<Self>,
        session: Arc<Session>,
        request: PartitionRequest,
    ) -> Pending<PartitionResponse>;

    fn worker_batch(
        self: Arc<Self>,
        session: Arc<Session>,
        request: WorkerBatchRequest,
    ) -> Pending<WorkerBatchResponse>;

    fn place_run(
        self: Arc<Self>,
        session: Arc<Session>,
        request: PlaceRunRequest,
    ) -> Pending<PlaceRunResponse>;

    fn shard_feed(
        self: Arc<Self>,
        session: Arc<Session>,
        request: ShardFeedRequest,
    ) -> Pending<ShardFeedResponse>;

    fn erase_shard(
        self: Arc<Self>,
        session: Arc<Session>,
        request: EraseShardRequest,
    ) -> Pending<EraseShardResponse>;

    fn notify(
        self: Arc<Self>,
        session: Arc<Session>,
        request: NotifyRequest,
    ) -> Pending<NotifyResponse>;

    fn record_outcome(
        self: Arc<Self>,
        session: Arc<Session>,
        request: RecordOutcomeRequest,
    ) -> Pending<RecordOutcomeResponse>;

    fn remember_target(
        self: Arc<Self>,
        session: Arc<Session>,
        request: RememberTargetRequest,
    ) -> Pending<RememberTargetResponse>;
}
