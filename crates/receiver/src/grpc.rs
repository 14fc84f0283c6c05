//! Receives callbacks over plaintext gRPC (the `BoomerangCallback` service).
//!
//! A handler's rejection is returned as a `CallbackResponse` with an error status. gRPC status
//! codes are reserved for failures of the call itself.

use std::sync::Arc;
use std::time::SystemTime;

use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::{Handler, PAYLOAD_BYTES_MAX, Received, Reply, Shared};
use boomerang_core::Protocol;
use boomerang_wire::proto::boomerang_callback_server::{
    BoomerangCallback, BoomerangCallbackServer,
};
use boomerang_wire::proto::{CallbackRequest, CallbackResponse};

struct Service<H>(Arc<Shared<H>>);

#[tonic::async_trait]
impl<H: Handler> BoomerangCallback for Service<H> {
    async fn on_task_expired(
        &self,
        request: Request<CallbackRequest>,
    ) -> Result<Response<CallbackResponse>, Status> {
        let arrived_at = SystemTime::now();
        let from = request
            .remote_addr()
            .ok_or_else(|| Status::internal("the request has no remote address"))?;
        let received =
            match Received::from_request(request.into_inner(), Protocol::Grpc, 0, from, arrived_at)
            {
                Ok(received) => received,
                Err(error) => {
                    let reason = error.to_string();
                    self.0.handler.on_rejected(from, &reason);
                    return Err(Status::invalid_argument(reason));
                }
            };
        match self.0.reply(received).await {
            Reply::Silence => Err(Status::unavailable("the receiver has shut down")),
            reply => Ok(Response::new(reply.to_proto().expect("Silence is handled above"))),
        }
    }
}

pub(super) async fn serve<H: Handler>(listener: TcpListener, shared: Arc<Shared<H>>) {
    let finish = shared.finish.clone();
    let stop = shared.stop.clone();
    let service =
        BoomerangCallbackServer::new(Service(shared)).max_decoding_message_size(PAYLOAD_BYTES_MAX);
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let serving = Server::builder()
        .add_service(service)
        .serve_with_incoming_shutdown(incoming, finish.cancelled_owned());
    // Ignore listener errors: the sender sees them as failed deliveries.
    let _ = stop.run_until_cancelled_owned(serving).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{Receiver, Rejection, TimedReply};
    use super::*;
    use boomerang_client::fake::{callback_request, task_id};
    use boomerang_wire::proto;
    use boomerang_wire::proto::boomerang_callback_client::BoomerangCallbackClient;

    async fn sender(receiver: &Receiver) -> BoomerangCallbackClient<tonic::transport::Channel> {
        BoomerangCallbackClient::connect(format!("http://{}", receiver.local_addr())).await.unwrap()
    }

    #[tokio::test]
    async fn deliveries_are_received_and_acknowledged() {
        let (receiver, mut channel) =
            Receiver::channel_for(Protocol::Grpc, "127.0.0.1:0", 10).await.unwrap();
        let mut sender = sender(&receiver).await;
        for n in 1..=3 {
            let response = sender.on_task_expired(callback_request(n)).await.unwrap().into_inner();
            assert_eq!(response.status(), proto::Status::Ok);
            let received = channel.recv().await.unwrap();
            assert_eq!(
                (received.task_id, received.payload, received.protocol),
                (task_id(n), n.to_string().into(), Protocol::Grpc)
            );
            assert_eq!((received.fence.term, received.fence.seq, received.due_ms), (3, n, 1_000));
        }
        let invalid = CallbackRequest { task_id: "x".into(), ..callback_request(1) };
        assert_eq!(
            sender.on_task_expired(invalid).await.unwrap_err().code(),
            tonic::Code::InvalidArgument
        );
    }

    #[tokio::test]
    async fn delayed_rejection_is_returned_and_finish_stops_server() {
        let handler = |_: &Received| TimedReply {
            reply: Reply::Reject(Rejection {
                status: proto::Status::Overloaded,
                ..Rejection::new("full")
            }),
            delay: Duration::from_millis(20),
        };
        let receiver =
            Receiver::listen(Protocol::Grpc, "127.0.0.1:0", None, handler).await.unwrap();
        let mut sender = sender(&receiver).await;
        let response = sender.on_task_expired(callback_request(1)).await.unwrap().into_inner();
        assert_eq!(
            (response.status(), response.error_message.as_str()),
            (proto::Status::Overloaded, "full")
        );
        receiver.finish().await;
        assert!(
            sender.on_task_expired(callback_request(2)).await.is_err(),
            "the receiver should have stopped listening"
        );
    }
}
