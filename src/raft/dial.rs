//! Abstracts how a node connects to its peers.
//!
//! Production uses TCP (see [`crate::peer_credentials`]). Simulation tests supply their own byte
//! streams, and the gRPC and Raft code on top of them runs unchanged.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::server::Connected;

/// An ordered, bidirectional byte stream, such as a TCP connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// One end of a connection between two nodes.
pub type PeerConnection = Box<dyn ByteStream>;

impl Connected for Box<dyn ByteStream + '_> {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

/// Opens connections to other nodes.
pub trait Dial: Send + Sync + 'static {
    /// Connects to a node, at the `address` that was passed to [`crate::PeerNetwork::set`].
    fn dial(&self, node_id: u64, address: &str) -> BoxFuture<'static, io::Result<PeerConnection>>;

    /// How long an HTTP/2 connection remembers a cancelled stream. The time is measured on the real
    /// clock, even in a simulation. The default is that of the `h2` crate.
    fn reset_stream_duration(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// Adapts a [`Dial`] to a tonic connector for one node.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub dial: Arc<dyn Dial>,
    pub node_id: u64,
    pub address: String,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<PeerConnection>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<PeerConnection>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connecting = self.dial.dial(self.node_id, &self.address);
        Box::pin(async { Ok(TokioIo::new(connecting.await?)) })
    }
}
