//! Rotates the secrets key of a cluster, and attacks it with the old key and an old backup.

use std::collections::BTreeSet;
use std::path::Path;

use boomerang_backup::{Repository, Rows};
use boomerang_core::{Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::AccessMetaRow;
use boomerang_schema::sealing::{Keyring, replace_sealed};
use boomerang_schema::table::StateKey;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::common::cluster::Cluster;
use crate::common::node::NodeProcess;
use crate::common::{TIMEOUT, eventually};

fn ok(cluster: &Cluster, line: &str) -> Value {
    cluster.ok(&line.split_whitespace().collect::<Vec<_>>()).remove(0)
}

/// Takes a backup, and returns its rows.
async fn back_up(cluster: &Cluster, dir: &Path) -> Vec<(Vec<u8>, Vec<u8>)> {
    let created = ok(cluster, &format!("backup create --to {}", dir.display()));
    let backup = Repository::open(created["url"].as_str().unwrap()).unwrap().find().await.unwrap();
    let mut chunks = backup.chunks();
    let mut rows = Vec::new();
    while let Some((_, bytes)) = chunks.next_chunk().await.unwrap() {
        rows.extend(Rows(&bytes).map(|(key, value)| (key.to_vec(), value.to_vec())));
    }
    rows
}

/// The kinds of the rows that have a secret which `keyring` opens.
fn readable_kinds(rows: &[(Vec<u8>, Vec<u8>)], keyring: &Keyring) -> BTreeSet<String> {
    let open = |text: &str| {
        keyring.open(&Secret::from_plaintext(text.to_owned())).ok().map(|_| text.to_owned())
    };
    let readable = rows.iter().filter(|(_, value)| replace_sealed(value, open).is_some());
    let kind = |key: &[u8]| format!("{:?}", StateKey::parse(key).unwrap().1);
    readable
        .map(|(key, _)| kind(key).chars().take_while(char::is_ascii_alphabetic).collect())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: cluster"]
async fn qualify_leaked_key_opens_no_secret_after_a_rotation() {
    let temp = tempfile::tempdir().unwrap();
    let [key_file, workflow, backups] =
        ["key", "w.yaml", "backups"].map(|name| temp.path().join(name));
    let [old_key, new_key] = ["1f", "2e"].map(|digits| digits.repeat(32));
    std::fs::write(&key_file, &old_key).unwrap();
    let (sender, mut deliveries) = mpsc::unbounded_channel();
    let on_delivery = move |received: &Received| {
        let _ = sender.send(received.clone());
        Reply::Accept.into()
    };
    let secret = Some(Secret::new("s3cret").unwrap());
    let receiver =
        Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, on_delivery).await.unwrap();
    let url = format!("http://{}/due", receiver.local_addr());
    let flags = ["--shards", "2", "--secrets-key-file", key_file.to_str().unwrap()];
    let mut cluster = Cluster::with_peers(3, &flags);
    let first = ok(&cluster, "cluster rotate-secrets-key");

    let signed = format!("--callback {url} --secret s3cret");
    let create = format!("task create x --delay 1h --idempotency-key k {signed}");
    let task = ok(&cluster, &create)["id"].take();
    let create_schedule = format!("schedule create nightly --every 1d {signed}");
    let schedule = ok(&cluster, &create_schedule)["id"].take();
    ok(&cluster, "task create x --delay 0s --attempts 1 --callback http://me:pw@127.0.0.1:1/");
    eventually("the task has failed", || cluster.ok(&["dlq", "list"]).pop());
    ok(&cluster, &format!("destination put shop --url {url} --secret s3cret"));
    let callback = format!("{{url: '{url}', signed: true}}");
    let steps =
        format!("steps: [{{id: a, signal: go}}, {{id: b, after: [a], callback: {callback}}}]");
    std::fs::write(&workflow, format!("name: w\n{steps}")).unwrap();
    ok(&cluster, &format!("workflow apply {} --secret s3cret", workflow.display()));
    let run = ok(&cluster, "run create --workflow w")["id"].take();

    let leaked = back_up(&cluster, &backups).await;
    let meta_key = Key::from(Key::access_meta()).into_bytes();
    let (_, meta) = leaked.iter().find(|(key, _)| *key == meta_key).unwrap();
    let attacker = Keyring::parse(&old_key).unwrap();
    attacker.load(&codec::decode::<AccessMetaRow>(meta).unwrap().sealing.unwrap()).unwrap();
    let kinds = readable_kinds(&leaked, &attacker);
    for kind in ["Policy", "DeadLetter", "Destination", "WorkflowVersion"] {
        assert!(kinds.contains(kind), "the attacker should find a {kind}: {kinds:?}");
    }

    let restart_with = |cluster: &mut Cluster, keys: &str| {
        std::fs::write(&key_file, keys).unwrap();
        for node in &mut cluster.nodes {
            node.kill();
            node.restart();
        }
    };
    restart_with(&mut cluster, &format!("{old_key}\n{new_key}"));
    let (_, _, stderr) = cluster.run(&["cluster", "rotate-secrets-key"]);
    assert!(stderr.contains("put it on the first line"), "{stderr}");
    restart_with(&mut cluster, &format!("{new_key}\n{old_key}"));
    // The nodes cache the workflow's compiled definition, which holds its secret.
    let start_runs =
        |cluster: &Cluster| (0..4).for_each(|_| drop(ok(cluster, "run create --workflow w")));
    start_runs(&cluster);
    let rotated = ok(&cluster, "cluster rotate-secrets-key");
    assert_eq!(rotated["removable_keys"], Value::from([first["key"].clone()]));
    start_runs(&cluster);
    std::fs::write(&key_file, &new_key).unwrap();
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter_mut().for_each(NodeProcess::restart_unready);
    cluster.nodes.iter().for_each(NodeProcess::wait_until_ready);

    assert_eq!(ok(&cluster, &create)["id"], task, "the request should still be a repeat");
    assert_eq!(ok(&cluster, &create_schedule)["id"], schedule, "the schedule should be unchanged");
    ok(&cluster, &format!("task create x --delay 1h --callback {url} --secret later"));
    let kinds = readable_kinds(&back_up(&cluster, &backups).await, &attacker);
    assert!(kinds.is_empty(), "{kinds:?}");
    ok(&cluster, &format!("task trigger {}", task.as_str().unwrap()));
    // Nothing has read the run's shard since its leader was elected.
    let signal = ["run", "signal", run.as_str().unwrap(), "go", "{}"];
    eventually("the signal is accepted", || (cluster.run(&signal).0 == 0).then_some(()));
    for _ in 0..2 {
        let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await.unwrap().unwrap();
        assert!(received.http.as_ref().is_some_and(|http| http.signed), "{received:?}");
    }
    cluster.assert_replicas_agree();
}
