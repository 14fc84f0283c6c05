//! The queues of a namespace, with their settings and counts.

use std::sync::Arc;

use futures::future::try_join_all;

use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::server::routing::leader::in_the_background;
use crate::server::work::queues::{Queue, refresh};
use crate::server::work::state::scan;
use crate::store::keys::Key;
use crate::store::work_keys::{WorkKey, WorkPrefix};
use crate::store::work_rows::QueueRow;
use crate::task::{GroupId, NamespaceId};
use crate::wire::proto::{ListQueuesRequest, ListQueuesResponse};

/// Queues whose partitions are asked at the same time.
const AT_ONCE: usize = 8;

impl Operation for ListQueuesRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            refresh(&other, &session).await?;
            let mut queues = Vec::new();
            for some in named(&other, session.caller.owner.namespace, &self.name)?.chunks(AT_ONCE) {
                queues.extend(try_join_all(some.iter().map(|queue| queue.clone().shown(&other, &session))).await?);
            }
            Ok(ListQueuesResponse { queues, ..Default::default() })
        };
        // No node forwards this request, so its caller holds no room among those that are.
        in_the_background(service, respond, Box::pin(work)).await;
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn named(service: &Service, namespace: NamespaceId, name: &str) -> Result<Vec<Queue>, Problem> {
    if !name.is_empty() {
        return Ok(vec![Queue::existing(service, namespace, &name.parse()?)?]);
    }
    let rows = scan(&service.store, &Key::work_range(GroupId::CLUSTER, WorkPrefix::Queues(namespace)), usize::MAX)?;
    let queue = |(key, QueueRow { settings, version })| match key {
        WorkKey::Queue(namespace, name) => Some(Queue { namespace, name, settings, version }),
        _ => None,
    };
    Ok(rows.into_iter().filter_map(queue).collect())
}
