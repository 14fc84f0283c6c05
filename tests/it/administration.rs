//! An administrator at work with `boomtool`: clients, their keys, namespaces, and what the audit log says of it.

use serde_json::Value;

use crate::common::node::{NodeProcess, TOOL_ENDS_WITHIN, administer, boomtool, to_its_end};

#[test]
fn clients_come_with_keys_and_go_with_what_they_have() {
    let node = NodeProcess::start(&["--shards", "2"]);
    let says = |args: &[&str], texts: &[&str]| {
        let ended = administer(node.started.tcp, args);
        assert_eq!(ended.code, Some(0), "{args:?}: {}", ended.stderr);
        texts
            .iter()
            .for_each(|text| assert!(ended.stdout.contains(text), "{args:?}, and no '{text}': {}", ended.stdout));
        ended.stdout
    };
    let json = |args: &[&str]| -> Vec<Value> {
        let shown = says(&[args, &["--json"]].concat(), &[]);
        shown.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
    };
    says(&["namespace", "add", "shop", "--note", "orders and invoices"], &["shop  stored"]);
    says(&["namespace", "list"], &["NAMESPACE", "shop", "orders and invoices"]);
    says(
        &["client", "add", "orders", "--new-password", "pw", "--role", "producer", "--callback", "tcp://127.0.0.1:9"],
        &["orders  registered"],
    );
    says(&["client", "list"], &["CLIENT", "orders", "producer"]);
    assert_eq!(json(&["client", "list"]).len(), 2, "with the administrator");

    let first = &json(&["client", "key", "orders", "--label", "ci", "--valid-for", "1d"])[0];
    let (key_id, key) = (first["id"].as_str().unwrap(), first["key"].as_str().unwrap());
    says(&["client", "keys", "orders"], &["KEY", key_id, "never", "ci"]);
    let second = &json(&["client", "rotate-key", key_id, "--overlap", "1h"])[0];
    assert_eq!(second["replaces"], key_id);
    let keys = json(&["client", "keys"]);
    assert_eq!(keys.len(), 2, "both are good for an hour: {keys:?}");
    assert!(keys.iter().all(|key| key["client"] == "orders"), "{keys:?}");

    // The key is a way in, for what the client may do.
    let mut by_key = boomtool();
    by_key.args(["task", "register", "hello", "--in", "1h", "--addr", &node.started.tcp.to_string(), "--token", key]);
    let registered = to_its_end(&mut by_key, TOOL_ENDS_WITHIN);
    assert_eq!(registered.code, Some(0), "{}", registered.stderr);

    let refused = administer(node.started.tcp, &["client", "remove", "orders"]);
    let advice = "--tasks keep has them delivered as ever, --tasks cancel ends them";
    assert!(refused.code == Some(1) && refused.stderr.contains(advice), "{:?}: {}", refused.code, refused.stderr);
    says(&["client", "remove", "orders", "--tasks", "cancel"], &["orders  removed, and 1 tasks cancelled"]);
    assert_eq!(json(&["client", "keys"]).len(), 0, "keys go with their client");

    says(&["audit"], &["WHEN", "client.register", "client.remove", "namespace", "orders"]);
    let entries = json(&["audit", "--limit", "2"]);
    assert_eq!(entries.len(), 2);
    assert!(entries[0]["number"].as_u64() > entries[1]["number"].as_u64(), "the latest comes first: {entries:?}");
}
