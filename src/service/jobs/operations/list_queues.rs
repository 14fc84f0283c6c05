//! Lists a namespace's queues with their settings and job counts.

use std::sync::Arc;

use boomerang_core::NamespaceId;
use boomerang_schema::rows::jobs::QueueRow;
use boomerang_schema::table;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{ListQueuesRequest, ListQueuesResponse};
use futures::future::join_all;

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::queues::{Queue, refresh};
use crate::node::Node;
use crate::problem::Problem;

/// Number of queues whose partitions are queried concurrently.
const CONCURRENT_QUEUES_MAX: usize = 8;

pub(crate) async fn list(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: ListQueuesRequest,
) -> Result<ListQueuesResponse, Problem> {
    refresh(service, session).await?;
    let mut queues = Vec::new();
    for batch in matching_queues(&service.node, session.caller.owner.namespace, &request.name)?
        .chunks(CONCURRENT_QUEUES_MAX)
    {
        for result in
            join_all(batch.iter().map(|queue| queue.clone().describe(service, session))).await
        {
            match result {
                // Skip a queue that was deleted while the list was being read.
                Err(problem) if problem.code == Code::NotFound && request.name.is_empty() => {}
                result => queues.push(result?),
            }
        }
    }
    Ok(ListQueuesResponse { queues, ..Default::default() })
}

fn matching_queues(node: &Node, namespace: NamespaceId, name: &str) -> Result<Vec<Queue>, Problem> {
    if !name.is_empty() {
        return Ok(vec![Queue::existing(node, namespace, &name.parse()?)?]);
    }
    let rows = table::Queue::range().namespace(namespace).all_rows(&node.store)?;
    let queue = |(table::Queue { namespace, name }, QueueRow { settings, version })| Queue {
        namespace,
        name,
        settings,
        version,
    };
    Ok(rows.into_iter().map(queue).collect())
}
