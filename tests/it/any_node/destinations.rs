//! Named destinations over REST.

use reqwest::Method;
use serde_json::json;

use super::{Nodes, SECRET, TestReceiver, send, with_json};

/// The task usually goes to a node that learns of the destination through replication.
pub async fn new_destination_is_usable_at_once(nodes: &Nodes<'_>) {
    let mut receiver = TestReceiver::start().await;
    for number in 0..4 {
        let name = format!("crm-{number}");
        // The receiver knows only the second secret.
        let destination = json!({"url": receiver.url(), "secrets": ["unknown", SECRET]});
        let put = nodes.request(Method::PUT, &format!("/v1/destinations/{name}"));
        let response = send(with_json(put, &destination)).await;
        assert!(response.status().is_success(), "{response:?}");
        let callback = json!({"destination": name, "path": "/17", "method": "PUT"});
        let task = json!({"payload": "x", "callback": callback, "retry": {"attempts": 1}});
        let id = nodes.register(task).await;
        let delivery = receiver.next().await;
        assert_eq!(delivery.task_id.to_string(), id);
        assert!(delivery.http.unwrap().signed, "the delivery should be signed");
    }
}
