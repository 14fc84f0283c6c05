//! Creates tasks until Ctrl-C, then checks that all of them were delivered. Kill a node meanwhile.
//!
//! There is no retry code here. The client sends each request to the leader of its shard, follows
//! redirects to a new leader, and resends a request whose response was lost.
//!
//! Usage: `BOOMERANG_PASSWORD=... failover HOST:PORT...`

use std::collections::HashSet;
use std::env;
use std::error::Error;
use std::pin::pin;
use std::time::{Duration, Instant};

use boomerang_client::api::{self, NewTask};
use boomerang_client::{Client, Credentials, Options};
use boomerang_receiver::Receiver;

/// Limits the wait for a connection, for a response, and for each remaining delivery.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let addresses: Vec<String> = env::args().skip(1).collect();
    let password = env::var("BOOMERANG_PASSWORD").map_err(|_| "BOOMERANG_PASSWORD is not set")?;
    let credentials = Credentials::Password { client_id: "admin".parse()?, password };
    let mut options = Options::new(addresses.clone(), credentials);
    // The client retries for this long, so the timeout must be longer than an election.
    options.request_timeout = TIMEOUT;
    // The first login hashes the password, which is slow in a debug build on a busy machine.
    options.connect_timeout = TIMEOUT;
    let client = Client::connect(options).await?;

    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 1_000).await?;
    let task = NewTask {
        callback: Some(format!("tcp://{}", receiver.local_addr()).as_str().into()),
        payload: api::json("hello")?,
        delay: Some(Duration::from_secs(1).into()),
        ..Default::default()
    };

    let mut created = HashSet::new();
    // A set, because a failover can repeat a delivery.
    let mut delivered = HashSet::new();
    let mut slowest = Duration::ZERO;
    let mut ctrl_c = pin!(tokio::signal::ctrl_c());
    loop {
        let started = Instant::now();
        // Returns once a quorum has the task on disk.
        created.insert(client.create_task(task.clone()).await?.id);
        slowest = slowest.max(started.elapsed());

        while let Ok(delivery) = deliveries.try_recv() {
            delivered.insert(delivery.task_id.to_string());
        }
        if created.len() % 25 == 0 {
            print!("created {}, slowest request {slowest:.0?}, shards led:", created.len());
            for address in &addresses {
                let shards = client.shards_led_by(address).await?;
                print!(" {address}={}", shards.len());
            }
            println!();
            slowest = Duration::ZERO;
        }
        if tokio::time::timeout(Duration::from_millis(20), &mut ctrl_c).await.is_ok() {
            break;
        }
    }

    while !created.is_subset(&delivered) {
        let Ok(Some(delivery)) = tokio::time::timeout(TIMEOUT, deliveries.recv()).await else {
            let missing = created.difference(&delivered).count();
            return Err(format!("{missing} tasks were not delivered").into());
        };
        delivered.insert(delivery.task_id.to_string());
    }
    if delivered != created {
        return Err("a resent request created a second task".into());
    }
    println!("all {} tasks were delivered, and none was stored twice", created.len());
    client.close().await;
    Ok(())
}
