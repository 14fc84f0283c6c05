//! A node that is given more than it can merge.

use std::time::Duration;

use boomerang_client::{Cancelled, Client, Credentials, Due, Options, Registration};
use boomerang_task::{Callback, Protocol};
use boomerang_wire::proto::Status;
use tokio::time::timeout;

use crate::common::http_get;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};

/// Files gather within half a minute.
const WITHIN: Duration = Duration::from_secs(120);

/// Flushes go first, and leave the merges little of the rate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_tasks_are_refused_until_merges_have_caught_up() {
    let node = NodeProcess::start(&["--shards", "1", "--write-buffers-max", "4", "--merge-rate-max", "6"]);
    let credentials = Credentials::Password { client_id: "admin".parse().unwrap(), password: ADMIN_PASSWORD.into() };
    let callback = Some(Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap());
    let options = Options::new(vec![node.started.tcp.to_string()], credentials);
    let options = Options { callback, wait_for_room: false, ..options };
    let client = Client::connect(options.clone()).await.unwrap();
    let patient = Client::connect(Options { wait_for_room: true, ..options }).await.unwrap();
    // Random, so that it takes as much in a file.
    let mut payload = vec![0; 200_000];
    rand::fill(&mut payload[..]);
    let task = Registration { payload: payload.into(), due: Due::In(3_600_000), ..Default::default() };
    let first = patient.register(task.clone()).await.unwrap().task_id;

    let refused = async {
        loop {
            match client.register(task.clone()).await {
                Err(error) if error.to_string().contains("faster than it merges") => return error.status(),
                Err(error) => assert_eq!(error.status(), Some(Status::Overloaded), "{error}"),
                Ok(_) => {}
            }
        }
    };
    assert_eq!(timeout(WITHIN, refused).await.expect("it takes on more and more"), Some(Status::Overloaded));
    assert_eq!(http_get(node.started.http, "/readyz").0, 200, "it is busy, and not broken");
    assert!(matches!(client.cancel(first).await, Ok(Cancelled::Cancelled)), "old work goes on");
    timeout(WITHIN, patient.register(task)).await.expect("it goes on refusing").unwrap();
}
