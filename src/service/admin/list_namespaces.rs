//! Shows the namespaces that whoever asks has a role in.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_task::{Role, Roles};
use boomerang_wire::convert::{callback_shown, retry_to};
use boomerang_wire::proto::{ListNamespacesRequest, ListNamespacesResponse, NamespaceDetails, Notices};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for ListNamespacesRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(blocking::in_place(|| list(node, &session)));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn list(node: &Node, session: &Session) -> Result<ListNamespacesResponse, Problem> {
    let caller = &session.caller;
    // Somebody who is not registered has its roles from a token, which is not kept: it sees where it works.
    let row = node.directory.client(&caller.client)?.filter(|row| row.number == caller.owner.client);
    let roles_in = |namespace| match &row {
        Some(row) => row.grants.roles_in(namespace),
        None if namespace == caller.owner.namespace => caller.roles,
        None => caller.everywhere,
    };
    let shown = node.directory.namespaces()?.into_iter().filter_map(|(name, row)| {
        let roles: Roles = roles_in(row.id);
        (!roles.is_empty()).then(|| NamespaceDetails {
            name: name.to_string(),
            namespace_number: row.id.0,
            note: row.note,
            since_ms: row.since_ms,
            notices: row.notices.as_ref().filter(|_| roles.has(Role::Admin)).map(|policy| Notices {
                callback: Some(callback_shown(&policy.callback)),
                retry: Some(retry_to(&policy.retry)),
            }),
            roles: roles.iter().map(|role| role.to_string()).collect(),
        })
    });
    Ok(ListNamespacesResponse { namespaces: shown.collect(), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::NamespaceRequest;

    use super::*;
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn everybody_sees_those_it_has_to_do_with() {
        let rig = TestNode::start().await;
        let shop = NamespaceRequest { name: "shop".into(), note: "what is sold".into(), notices: None };
        rig.ask(&rig.admin(), shop).await.unwrap();
        let listed = async |session: &Arc<Session>| {
            let found = rig.ask(session, ListNamespacesRequest {}).await.unwrap().namespaces;
            let shown = found.into_iter().map(|found| format!("{} {}", found.name, found.roles.join(" ")));
            shown.collect::<Vec<_>>()
        };
        assert_eq!(listed(&rig.admin()).await, ["default admin", "shop admin"]);
        assert_eq!(listed(&rig.admin_of("shop")).await, ["shop admin"]);
        assert_eq!(listed(&rig.client()).await, ["default producer"]);
    }
}
