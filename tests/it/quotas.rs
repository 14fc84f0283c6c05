//! Quotas on three nodes, whichever is asked: how much more is stored than may be.

use std::time::{Duration, Instant};

use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::trio::Trio;
use crate::common::until;
use boomerang_client::{Client, ClientError, ClientSettings, Credentials, Due, Options, Registration};
use boomerang_task::{Callback, Protocol, Quota};
use boomerang_wire::problems::Code;
use futures::future::join_all;

const TASKS_MAX: u64 = 1_000;
const REGISTRATIONS_MAX: u64 = 200;
const BATCH: usize = 20;

async fn login(node: &NodeProcess, name: &str, password: &str) -> Client {
    let credentials = Credentials::Password { client_id: name.parse().unwrap(), password: password.to_owned() };
    let mut options = Options::new(vec![node.started.tcp.to_string()], credentials);
    options.callback = Some(Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap());
    // Refusals are counted here.
    options.wait_for_room = false;
    Client::connect(options).await.unwrap()
}

fn in_an_hour() -> Registration {
    Registration { due: Due::In(3_600_000), ..Registration::default() }
}

fn is_stored<T>(answer: Result<T, ClientError>) -> bool {
    match answer {
        Ok(_) => true,
        Err(error) => {
            // Nodes that share two cores with all that is offered here may be too busy now and then.
            let is_busy = error.code() == Some(Code::Overloaded);
            assert!(is_busy || error.to_string().contains("quota: this client may"), "{error}");
            false
        }
    }
}

/// An administrator, and a client at each node that may have so much.
async fn clients(trio: &Trio, quota: Quota) -> (Client, Vec<Client>) {
    let admin = login(&trio.nodes[0], "admin", ADMIN_PASSWORD).await;
    let shop = "shop".parse().unwrap();
    admin.register_client(ClientSettings::new("shop".parse().unwrap(), "secret")).await.unwrap();
    admin.put_quota(Some(&shop), quota).await.unwrap();
    (admin, join_all(trio.nodes.iter().map(|node| login(node, "shop", "secret"))).await)
}

/// How many are stored of many times as many as may be, offered at all nodes at once, one by one and in batches.
async fn stored(clients: &[Client]) -> u64 {
    let offered = clients.iter().flat_map(|client| (0..8).map(move |number| (client, number)));
    let offering = offered.map(async |(client, number)| {
        let mut stored = 0;
        for _ in 0..TASKS_MAX / 8 {
            stored += u64::from(is_stored(client.register(in_an_hour()).await));
            if number == 0 {
                let answers = client.register_batch(vec![in_an_hour(); BATCH]).await.unwrap();
                stored += answers.into_iter().map(|answer| u64::from(is_stored(answer))).sum::<u64>();
            }
        }
        stored
    });
    join_all(offering).await.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_has_no_more_than_it_may_whichever_nodes_it_asks() {
    let trio = Trio::start();
    let (admin, clients) = clients(&trio, Quota { tasks: Some(TASKS_MAX), ..Quota::default() }).await;
    let stored = stored(&clients).await;
    assert!((TASKS_MAX..=TASKS_MAX * 101 / 100).contains(&stored), "{stored} were stored, and {TASKS_MAX} may be");
    // A node that is too busy to answer is spoken for by others, who may be behind.
    until("what there is, is what was acknowledged", || async {
        let usage = admin.usage(Some(&"shop".parse().unwrap()), false).await.unwrap();
        (usage.client.unwrap().tasks == stored).then_some(())
    })
    .await;

    let rate = Quota { registrations_per_second: Some(REGISTRATIONS_MAX), ..Quota::default() };
    admin.put_quota(Some(&"shop".parse().unwrap()), rate).await.unwrap();
    let (began, time) = (Instant::now(), Duration::from_secs(5));
    let registering = clients.iter().flat_map(|client| [client; 8]).map(async |client| {
        let mut stored = 0;
        while began.elapsed() < time {
            stored += u64::from(is_stored(client.register(in_an_hour()).await));
        }
        stored
    });
    let stored: u64 = join_all(registering).await.into_iter().sum();
    let seconds = began.elapsed().as_secs_f64();
    // Those of a second that has begun may all have come; of the last one, none.
    let [least, most] = [seconds - 1.0, seconds.ceil()].map(|seconds| REGISTRATIONS_MAX as f64 * seconds);
    assert!(stored as f64 <= most * 1.1, "{stored} in {seconds} seconds");
    assert!(stored as f64 >= least * 0.8, "only {stored} in {seconds} seconds");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_found_when_each_node_counts_for_itself() {
    let trio = Trio::of(Cluster::broken(3, "count-here-only").nodes);
    let (_, clients) = clients(&trio, Quota { tasks: Some(TASKS_MAX), ..Quota::default() }).await;
    let stored = stored(&clients).await;
    assert!(stored > TASKS_MAX * 101 / 100, "only {stored} were stored: the test above would not see it");
}
