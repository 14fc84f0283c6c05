//! The gRPC transport for requests from other nodes. [`PeerHandler`] handles them.

use std::sync::{Arc, OnceLock};

use boomerang_service::Service;
use boomerang_service::peer::PeerHandler;
use boomerang_service::routing::forward::MESSAGE_BYTES_MAX;
use boomerang_wire::peer;
use boomerang_wire::peer::requests_server::{Requests, RequestsServer};
use boomerang_wire::peer::{
    forward_response, grant_quota_response, identify_response, list_partial_response,
};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

/// The gRPC service for requests from other nodes. Cheap to clone.
///
/// The [`Service`] is set later, because it cannot be created until the Raft groups have
/// bootstrapped, and they need the peer port for that.
#[derive(Clone)]
pub struct PeerRequestServer {
    service: Arc<OnceLock<Arc<Service>>>,
    /// The runtime that executes requests. This keeps them off the peer port's threads, which
    /// handle the more urgent Raft traffic.
    runtime: Handle,
}

impl PeerRequestServer {
    /// Requests will run on the current Tokio runtime.
    #[expect(clippy::new_without_default, reason = "must be called within a Tokio runtime")]
    pub fn new() -> Self {
        Self { service: Arc::default(), runtime: Handle::current() }
    }

    /// Returns the tonic service to register on the peer port.
    pub fn server(&self) -> RequestsServer<Self> {
        RequestsServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn handler(&self) -> Option<PeerHandler> {
        self.service.get().cloned().map(PeerHandler::new)
    }

    /// Runs `work` on the service's runtime. While this node is starting, responds with
    /// `while_starting` instead, or fails if that is `None`.
    async fn serve<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send + 'static>(
        &self,
        while_starting: Option<T>,
        work: impl FnOnce(PeerHandler) -> F,
    ) -> Result<Response<T>, Status> {
        let Some(handler) = self.handler() else {
            return while_starting
                .map(Response::new)
                .ok_or_else(|| Status::unavailable("the node is starting"));
        };
        // Abort the Tokio task if this future is dropped, as if the work had run inline.
        let work = AbortOnDropHandle::new(self.runtime.spawn(work(handler)));
        work.await.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }

    /// Starts serving requests. Panics if called twice.
    pub fn start(&self, service: Arc<Service>) {
        assert!(self.service.set(service).is_ok(), "the peer request server was already started");
    }
}

/// The response while this node is starting: a redirect that names no leader.
fn not_started() -> peer::NotLeader {
    peer::NotLeader { group: 0, leader_node: 0, term: 0 }
}

#[tonic::async_trait]
impl Requests for PeerRequestServer {
    async fn forward(
        &self,
        request: Request<peer::ForwardRequest>,
    ) -> Result<Response<peer::ForwardResponse>, Status> {
        let result = Some(forward_response::Result::NotLeader(not_started()));
        let redirect = Response::new(peer::ForwardResponse { result });
        let response = self.serve(Some(redirect), |handler| async move {
            handler.forward(request.into_inner()).await
        });
        response.await.map(Response::into_inner)
    }

    async fn list_partial(
        &self,
        request: Request<peer::ListPartialRequest>,
    ) -> Result<Response<peer::ListPartialResponse>, Status> {
        let response = |result| peer::ListPartialResponse { result: Some(result) };
        let redirect = response(list_partial_response::Result::NotLeader(not_started()));
        self.serve(Some(redirect), |handler| async move {
            handler.list_partial(request.into_inner()).await.map(response)
        })
        .await
    }

    async fn identify(
        &self,
        request: Request<peer::IdentifyRequest>,
    ) -> Result<Response<peer::IdentifyResponse>, Status> {
        let result = Some(identify_response::Result::NotLeader(not_started()));
        let redirect = peer::IdentifyResponse { result, applied_index: 0 };
        self.serve(
            Some(redirect),
            |handler| async move { handler.identify(request.into_inner()).await },
        )
        .await
    }

    async fn grant_attempts(
        &self,
        request: Request<peer::GrantAttemptsRequest>,
    ) -> Result<Response<peer::GrantAttemptsResponse>, Status> {
        self.serve(Some(Default::default()), |handler| async move {
            handler.grant_attempts(request.into_inner()).await
        })
        .await
    }

    async fn grant_quota(
        &self,
        request: Request<peer::GrantQuotaRequest>,
    ) -> Result<Response<peer::GrantQuotaResponse>, Status> {
        let result = Some(grant_quota_response::Result::NotLeader(not_started()));
        self.serve(Some(peer::GrantQuotaResponse { result }), |handler| async move {
            handler.grant_quota(request.into_inner()).await
        })
        .await
    }

    async fn usage(
        &self,
        request: Request<peer::UsageRequest>,
    ) -> Result<Response<peer::UsageResponse>, Status> {
        self.serve(None, |handler| async move { handler.usage(request.into_inner()) }).await
    }

    async fn log(
        &self,
        request: Request<peer::LogRequest>,
    ) -> Result<Response<peer::LogResponse>, Status> {
        self.serve(None, |handler| async move { handler.log(request.into_inner()).await }).await
    }

    async fn backup_step(
        &self,
        request: Request<peer::BackupStepRequest>,
    ) -> Result<Response<peer::BackupStepResponse>, Status> {
        self.serve(None, |handler| async move { handler.backup_step(request.into_inner()).await })
            .await
    }

    async fn report(
        &self,
        request: Request<peer::ReportRequest>,
    ) -> Result<Response<peer::ReportResponse>, Status> {
        self.serve(Some(peer::ReportResponse { stored: false }), |handler| async move {
            handler.store_audit_batch(request.into_inner()).await
        })
        .await
    }
}
