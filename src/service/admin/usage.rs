//! Reports the usage and quotas of clients and namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{AccessScope, ClientId, NamespaceId, Owner, Permission};
use boomerang_schema::table;
use boomerang_wire::proto::{GetStatsRequest, GetStatsResponse, Usage};

use super::put_quota::quota_to_proto;
use super::scan_page;
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::messages::QuotaUsage;
use crate::quotas::usage;

const CLIENTS_MAX: usize = 1_000;
/// Number of owners (clients or namespaces) whose usage is counted in one cluster-wide request.
/// Bounds how long each node scans its shards before other requests can run.
const OWNERS_PER_BATCH: usize = 64;

pub(crate) fn response_bytes(request: &GetStatsRequest, frame_bytes_max: usize) -> usize {
    if request.each { frame_bytes_max } else { 0 }
}

pub(crate) async fn usage(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: GetStatsRequest,
) -> Result<GetStatsResponse, Problem> {
    let caller = &session.caller;
    let target = match (
        request.client_id.as_str(),
        service.node.directory.scope(session, &request.client_id, Permission::Read)?,
    ) {
        ("", _) | (_, AccessScope::Namespace(_)) => (caller.client.to_string(), caller.owner),
        (name, AccessScope::Own(owner)) => (name.to_owned(), owner),
    };
    let mut subjects = vec![target];
    let visible_namespace = match caller.access_scope(Permission::Read) {
        AccessScope::Namespace(namespace) => Some(namespace),
        AccessScope::Own(_) => None,
    };
    if let Some(namespace) = visible_namespace {
        subjects.push((String::new(), Owner::whole_namespace(namespace)));
        if request.each {
            // This scan costs as much as a page of a list request, so it also runs on the read
            // pool.
            let admin = service.clone();
            let read = move |_: &Node, _: &Session| clients_in(&admin, namespace);
            subjects.extend(service.node.read_page(session.clone(), read).await?);
        }
    }
    let owners: Vec<Owner> = subjects.iter().map(|(_, target)| *target).collect();
    let mut loads = Vec::with_capacity(owners.len());
    for batch in owners.chunks(OWNERS_PER_BATCH) {
        loads.extend(usage::cluster_usage(&service.node, &service.quotas, batch).await.stored);
    }
    let mut usages = subjects.into_iter().zip(loads).map(|((client_id, target), load)| {
        let QuotaUsage { amount, dead_letters, dead_letter_bytes } = load;
        Usage {
            client_id,
            tasks: amount.tasks,
            payload_bytes: amount.bytes,
            dead_letters,
            dead_letter_bytes,
            quota: Some(quota_to_proto(service.quotas.get(target))),
        }
    });
    let client = usages.next();
    let namespace = visible_namespace.and_then(|_| usages.next());
    Ok(GetStatsResponse { client, namespace, clients: usages.collect(), ..Default::default() })
}

/// Returns the clients that have a role or a quota in the namespace, keyed by name.
fn clients_in(
    service: &Service,
    namespace: NamespaceId,
) -> Result<BTreeMap<String, Owner>, Problem> {
    let mut clients = BTreeMap::new();
    let mut names = BTreeMap::new();
    scan_page(&service.node, table::Client::range(), CLIENTS_MAX, |key, row| {
        names.insert(row.number, key.name.clone());
        let has_role = !row.grants.roles_in(namespace).is_empty();
        Ok(has_role.then(|| clients.insert(key.name, Owner { client: row.number, namespace })))
    })?;
    for owner in
        service.quotas.owners_in(namespace).into_iter().filter(|owner| !owner.is_whole_namespace())
    {
        let name = names.get(&owner.client).cloned().unwrap_or_else(|| owner.client.to_string());
        clients.insert(name, owner);
    }
    // Omit the built-in administrator: it has a role in every namespace, but creates tasks only
    // in the one that it is using.
    clients.remove(ClientId::ADMIN);
    Ok(clients.into_iter().take(CLIENTS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{TestNode, assert_problem};

    #[tokio::test(start_paused = true)]
    async fn usage_checks_permissions_and_reader_capacity() {
        let fixture = TestNode::start().await;
        fixture.create_task().await;
        let usage_of = |client: &str| GetStatsRequest { client_id: client.into(), each: false };
        let own_usage = fixture.call(&fixture.client(), usage_of("")).await.unwrap();
        assert_eq!((own_usage.client.unwrap().tasks, own_usage.namespace), (1, None));
        let rejection =
            fixture.expect_rejection(&fixture.client(), usage_of("another-client")).await;
        assert_problem("another client", &rejection, Code::Unauthorized, "its own objects");
        let saturation_guard = fixture.node.readers.saturate();
        let each = GetStatsRequest { each: true, ..GetStatsRequest::default() };
        assert_problem(
            "read pool full",
            &fixture.expect_rejection(&fixture.admin(), each.clone()).await,
            Code::Overloaded,
            "wait",
        );
        drop(saturation_guard);
        fixture
            .call(&fixture.admin(), each)
            .await
            .expect("the request should succeed once the read pool has capacity");
    }
}
