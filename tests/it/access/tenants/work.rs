//! Tests that one namespace's flood of requests does not cause another's to be rejected.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_client::{Client, Options};
use boomerang_core::{Callback, Protocol};
use boomerang_wire::operations::Request;
use boomerang_wire::proto;
use futures::future::join_all;

use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::tasks::{create_all, new_client};

/// The flooding namespace's connections.
const CONNECTIONS: usize = 8;

/// Options for a client that does not retry rejected requests.
fn options(node: &NodeProcess, name: &str, password: &str) -> Options {
    let callback = Some(Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap());
    Options { callback, wait_for_capacity: false, ..node.options(name, password) }
}

async fn login(node: &NodeProcess, name: &str, password: &str) -> Client {
    Client::connect(options(node, name, password)).await.unwrap()
}

struct Tenants {
    node: NodeProcess,
    quiet: Client,
    flooding: Vec<Client>,
}

impl Tenants {
    async fn start() -> Self {
        let node = tokio::task::block_in_place(|| NodeProcess::start(&[]));
        let admin = login(&node, "admin", ADMIN_PASSWORD).await;
        for name in ["quiet", "flooding"] {
            let namespace = proto::PutNamespaceRequest { name: name.into(), ..Default::default() };
            admin.call(namespace).await.unwrap();
            let roles = vec![format!("producer@{name}")];
            let client = proto::ClientRegistrationRequest { roles, ..new_client(name, "secret") };
            admin.call(client).await.unwrap();
        }
        let quiet = login(&node, "quiet", "secret").await;
        let mut flooding = Vec::new();
        for _ in 0..CONNECTIONS {
            flooding.push(login(&node, "flooding", "secret").await);
        }
        Self { node, quiet, flooding }
    }

    /// Keeps `in_flight` copies of `flood` in flight on each flooding connection. Meanwhile, the
    /// quiet namespace sends `request` 20 times, and each must succeed.
    async fn assert_isolated(&self, flood: impl Request, in_flight: usize, request: impl Request) {
        self.assert_isolated_with(|| flood.clone(), in_flight, || request.clone()).await;
    }

    /// Like [`Self::assert_isolated`], but builds a new request each time.
    async fn assert_isolated_with<F: Request, R: Request>(
        &self,
        flood: impl Fn() -> F,
        in_flight: usize,
        request: impl Fn() -> R,
    ) {
        let senders = self.flooding.iter().flat_map(|client| vec![client; in_flight]);
        let flooding = senders.map(async |client| {
            loop {
                if client.call(flood()).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
        let quiet = async {
            for number in 0..20 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                if let Err(error) = self.quiet.call(request()).await {
                    panic!("request {number} of the quiet namespace failed: {error}");
                }
            }
        };
        tokio::select! {
            _ = join_all(flooding) => unreachable!("the flood never ends"),
            () = quiet => {}
        }
    }
}

fn task() -> proto::Task {
    proto::Task { delay_ms: 3_600_000, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: floods a node for several seconds"]
async fn validating_large_definitions_does_not_block_lists() {
    let text = format!("steps:\n- {{id: a, queue: q, payload: [{}]}}", "{a: 1},".repeat(30_000));
    let name = "w".into();
    let validate =
        proto::PutWorkflowRequest { name, text, validate_only: true, ..Default::default() };
    let tenants = Tenants::start().await;
    tenants.assert_isolated(validate, 1, proto::ListTasksRequest::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: floods a node for several seconds"]
async fn flood_of_lists_does_not_block_another_namespace() {
    let tenants = Tenants::start().await;
    let options =
        Options { wait_for_capacity: true, ..options(&tenants.node, "flooding", "secret") };
    create_all(&Client::connect(options).await.unwrap(), vec![task(); 1_000]).await;
    let large_page = proto::ListTasksRequest { limit: 1_000, ..Default::default() };
    tenants.assert_isolated(large_page, 8, proto::ListTasksRequest::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: floods a node for several seconds"]
async fn flood_of_writes_does_not_reject_another_namespace() {
    let tenants = Tenants::start().await;
    let batch = proto::CreateTasksRequest { tasks: vec![task(); 1_000], origin: None };
    tenants.assert_isolated(batch, 2, task()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "qualify: floods a node for several seconds"]
async fn qualify_flood_of_one_slot_does_not_reject_another_namespace_in_that_slot() {
    let tenants = Tenants::start().await;
    let count = AtomicU64::new(0);
    let task_in_slot = || {
        let idempotency_key = format!("~7~{}", count.fetch_add(1, Ordering::Relaxed));
        proto::Task { idempotency_key, ..task() }
    };
    let batch = || proto::CreateTasksRequest {
        tasks: (0..1_000).map(|_| task_in_slot()).collect(),
        origin: None,
    };
    tenants.assert_isolated_with(batch, 2, task_in_slot).await;
}
