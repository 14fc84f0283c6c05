//! The layer that every request on the peer listener passes first. It checks the caller's
//! [identity](crate::identity), records the caller's address, and [proxies](crate::forwarding) a
//! request that is meant for another node.

use std::future::ready;
use std::net::IpAddr;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use tonic::body::Body;
use tonic::codegen::{Service, http};

use crate::PeerNetwork;
use crate::identity::PROXY_HEADER;

/// Wraps all services of the peer listener in [`CheckCaller`].
#[derive(Clone)]
pub(crate) struct CheckCallerLayer(pub PeerNetwork);

impl<S> tower::Layer<S> for CheckCallerLayer {
    type Service = CheckCaller<S>;

    fn layer(&self, services: S) -> CheckCaller<S> {
        CheckCaller { services, network: self.0.clone() }
    }
}

/// Rejects a request, passes it to `services`, or proxies it if it is meant for another node.
#[derive(Clone)]
pub(crate) struct CheckCaller<S> {
    services: S,
    network: PeerNetwork,
}

impl<S> Service<http::Request<Body>> for CheckCaller<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Error: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let ip = request.extensions().get::<Option<IpAddr>>().copied().flatten();
        match self.network.identity().check(request.headers(), request.uri().path()) {
            Ok((node_id, process_id)) => self.network.record_caller(node_id, process_id, ip),
            Err(status) => return Either::Right(ready(Ok(status.into_http())).boxed()),
        }
        match request.headers_mut().remove(PROXY_HEADER) {
            Some(to) => Either::Right(self.network.clone().proxy(to, request).map(Ok).boxed()),
            None => Either::Left(self.services.call(request)),
        }
    }
}
