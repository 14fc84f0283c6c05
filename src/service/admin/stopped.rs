//! Describes stopped shards to administrators, and skips the entry at which one has stopped.

use std::time::Duration;

use boomerang_cluster::stopped::skip_entry;
use boomerang_core::{GroupId, NamespaceId};
use boomerang_wire::problems::Code;
use boomerang_wire::{peer, proto};
use tokio::time::Instant;

use crate::Service;
use crate::audit::{caller_entry, record};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

/// How long a skip waits for the shard to serve again. That takes a restart and an election.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The shards, including the system shard, whose leaders have stopped.
pub(crate) fn stopped_shards(node: &Node) -> Vec<GroupId> {
    let groups = node.router.all_shards().chain([GroupId::SYSTEM]);
    groups.filter(|group| node.cluster.stopped_at(*group).is_some()).collect()
}

/// A clause that starts with "entry".
pub(super) fn describe(node: &Node, failure: &peer::ApplyFailure) -> String {
    let mut text = format!("entry {} {}", failure.index, failure.cause);
    if let Some(request) = &failure.request {
        let proto::DroppedRequest { kind, namespace, object } = request_to_proto(node, request);
        text += &format!(" (request {kind}");
        if !object.is_empty() {
            text += &format!(" for {object}");
        }
        if !namespace.is_empty() {
            text += &format!(" in namespace '{namespace}'");
        }
        text += ")";
    }
    text
}

fn request_to_proto(node: &Node, request: &peer::RequestSummary) -> proto::DroppedRequest {
    let namespace = request.namespace.map(|id| node.directory.namespace_label(NamespaceId(id)));
    proto::DroppedRequest {
        kind: request.kind.clone(),
        namespace: namespace.map(|name| name.to_string()).unwrap_or_default(),
        object: request.object.clone(),
    }
}

pub(super) async fn skip(
    service: &Service,
    session: &Session,
    group: GroupId,
    request: proto::SkipEntry,
) -> Result<proto::SkippedEntry, Problem> {
    let node = &service.node;
    let result = skip_entry(&node.cluster, &*node.clock, request).await;
    let audit = async |details: String| {
        let entry =
            caller_entry(&session.caller, "shard.skip_entry", format!("shard {group}"), details);
        record(&service.login.audit, entry).await;
    };
    let skipped = match result {
        Ok(skipped) => skipped,
        Err(status) if request.dry_run || status.code() == tonic::Code::FailedPrecondition => {
            return Err(Problem::new(Code::Conflict, status.message()));
        }
        Err(status) => {
            audit(format!("entry {} may have been skipped", request.index)).await;
            return Err(Problem::maybe_done(format!("{}; check the alarms", status.message())));
        }
    };
    let reason = describe(node, &skipped.failure.unwrap_or_default());
    if !request.dry_run {
        // Wait for a leader, because the audit log is in the system shard, which may be this one.
        let deadline = Instant::now() + RESUME_TIMEOUT;
        while node.cluster.leader(group).is_none() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let loss = if skipped.risk.is_empty() { "" } else { ", accepting their loss" };
        audit(format!("dropped {} requests{loss}: {reason}", skipped.requests.len())).await;
    }
    let requests = skipped.requests.iter().map(|request| request_to_proto(node, request));
    Ok(proto::SkippedEntry { reason, requests: requests.collect(), risk: skipped.risk })
}
