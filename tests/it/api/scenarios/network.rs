//! A proxy between a worker and a single node, which injects the faults of `network` steps.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_wire::decode_envelope;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    cut: bool,
    lose: Vec<String>,
    lag_ms: u64,
}

impl Faults {
    fn should_fail(&mut self, request: &Payload) -> bool {
        // The final path segment of the equivalent HTTP request.
        let segment = match request {
            Payload::HeartbeatWorkerRequest(request) if request.profile.is_some() => {
                request.worker_id.clone()
            }
            Payload::PollQueuesRequest(_) => "poll".to_owned(),
            Payload::AppendJobLogRequest(_) => "logs".to_owned(),
            Payload::FinishJobRequest(_) => "report".to_owned(),
            _ => return self.cut,
        };
        let lost = self.lose.iter().position(|name| *name == segment);
        lost.map(|index| self.lose.remove(index)).is_some() || self.cut
    }
}

pub struct Proxy {
    pub address: String,
    faults: Arc<Mutex<Faults>>,
    _listener: AbortOnDropHandle<()>,
}

impl Proxy {
    pub async fn start(node: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let faults = Arc::<Mutex<Faults>>::default();
        let shared = faults.clone();
        let listener = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((worker, _)) = listener.accept().await {
                connections.spawn(forward(worker, node.clone(), shared.clone()));
            }
        });
        Self { address, faults, _listener: AbortOnDropHandle::new(listener) }
    }

    pub fn set_faults(&self, faults: Faults) {
        *self.faults.lock() = faults;
    }

    /// The entries of `lose` that have not matched a request.
    pub fn unused_faults(&self) -> Vec<String> {
        self.faults.lock().lose.clone()
    }
}

/// Fails a request by closing the connection instead of forwarding it.
async fn forward(
    mut worker: TcpStream,
    node: String,
    faults: Arc<Mutex<Faults>>,
) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    worker.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let (mut from_worker, mut to_worker) = worker.split();
    let (mut from_node, mut to_node) = node.split();
    let requests = async {
        loop {
            let length = from_worker.read_u32().await?;
            let mut frame = vec![0; length as usize];
            from_worker.read_exact(&mut frame).await?;
            let request = decode_envelope(Bytes::copy_from_slice(&frame))?.payload;
            if request.is_some_and(|request| faults.lock().should_fail(&request)) {
                return Ok(());
            }
            to_node.write_u32(length).await?;
            to_node.write_all(&frame).await?;
        }
    };
    let responses = async {
        let mut buffer = Vec::with_capacity(64 << 10);
        while from_node.read_buf(&mut buffer).await? > 0 {
            let lag = Duration::from_millis(faults.lock().lag_ms);
            tokio::time::sleep(lag).await;
            to_worker.write_all(&buffer).await?;
            buffer.clear();
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = responses => result,
    }
}
