//! Lists the namespaces in which the caller has a role.

use boomerang_core::Roles;
use boomerang_wire::convert::retry_to;
use boomerang_wire::proto::{
    FeedSettings, ListNamespacesRequest, ListNamespacesResponse, Namespace,
};

use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

pub(crate) fn list(
    service: &Service,
    session: &Session,
    _: &ListNamespacesRequest,
) -> Result<ListNamespacesResponse, Problem> {
    let node = &service.node;
    let caller = &session.caller;
    // An unregistered caller's roles come from its JWT, which is not stored. The session holds only
    // the caller's global roles and its roles in the current namespace.
    let row =
        node.directory.client(&caller.client)?.filter(|row| row.number == caller.owner.client);
    let roles_in = |namespace| match &row {
        Some(row) => row.grants.roles_in(namespace),
        None if namespace == caller.owner.namespace => caller.roles,
        None => caller.global_roles,
    };
    let feeds = crate::feed::settings(node)?.feeds;
    let visible = node.directory.namespaces()?.into_iter().filter_map(|(name, row)| {
        let roles: Roles = roles_in(row.id);
        (!roles.is_empty()).then(|| Namespace {
            name: name.to_string(),
            namespace_number: row.id.0,
            note: row.note,
            since_ms: row.since_ms,
            retry: (row.retry != Default::default()).then(|| {
                boomerang_wire::proto::RetryDefaults {
                    callbacks: row.retry.callback.as_ref().map(retry_to),
                    jobs: row.retry.job.as_ref().map(retry_to),
                }
            }),
            history_feed: feeds.get(&row.id).map(|feed| FeedSettings {
                retention_ms: feed.limits.retention_ms,
                max_bytes: feed.limits.bytes_max,
            }),
            roles: roles.iter().map(|role| role.to_string()).collect(),
        })
    });
    Ok(ListNamespacesResponse { namespaces: visible.collect(), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_wire::proto::PutNamespaceRequest;

    use super::*;
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn caller_sees_namespaces_where_it_has_a_role() {
        let fixture = TestNode::start().await;
        let shop = PutNamespaceRequest {
            name: "shop".into(),
            note: "what is sold".into(),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), shop).await.unwrap();
        let list_for = async |session: &Arc<Session>| {
            let namespaces =
                fixture.call(session, ListNamespacesRequest {}).await.unwrap().namespaces;
            let lines = namespaces
                .into_iter()
                .map(|namespace| format!("{} {}", namespace.name, namespace.roles.join(" ")));
            lines.collect::<Vec<_>>()
        };
        assert_eq!(list_for(&fixture.admin()).await, ["default admin", "shop admin"]);
        assert_eq!(list_for(&fixture.admin_of("shop")).await, ["shop admin"]);
        assert_eq!(list_for(&fixture.client()).await, ["default producer"]);
    }
}
