//! Removes a client and its API keys. The caller chooses whether its tasks are kept or cancelled.
//!
//! If the tasks are to be cancelled, the client's roles are revoked first, so that it cannot
//! create more. Each request then cancels up to [`CANCELLATIONS_MAX`] tasks, and the request that
//! cancels the last ones removes the client. Because the client is removed last, the request can be
//! retried after any failure.
//!
//! A namespace administrator affects only the tasks in that namespace. Tasks that the client left
//! in namespaces where it no longer has a role are neither counted nor cancelled.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, GroupId, ItemId, NamespaceId, Owner, Roles,
};
use boomerang_schema::rows::{ClientRow, Redacted};
use boomerang_schema::{StoreError, table};
use boomerang_shard::{AdminAction, PutClient};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    CancelTasksRequest, ClientDeregistrationRequest, ClientDeregistrationResponse,
};
use boomerang_wire::routing::CANCELLATIONS_MAX;

use super::{administer, client_in_scope};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::erased::call;
use crate::routing::pages::collect;
use crate::scan::{IndexPosition, PageBudget, Part, Scan, ScanSpec, ShardRange};

/// Finds the client's tasks in the namespaces that the caller administers, and returns their
/// positions in the per-client index. Here `client_id` holds the client's number instead of its
/// name, because a node whose system shard replica lags may be unable to resolve the name.
pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ClientDeregistrationRequest,
    groups: &[GroupId],
) -> Result<Part<()>, Problem> {
    let client: ClientNumber = request.client_id.parse()?;
    let position = |namespace: u32| namespace.to_be_bytes().to_vec();
    let (from, until) = match session.caller.admin_namespace() {
        Some(NamespaceId(namespace)) => {
            (position(namespace), namespace.checked_add(1).map(position))
        }
        None => (IndexPosition::new(), None),
    };
    let ranges = groups.iter().map(|&group| {
        let prefix = table::ByClient::range(group).with::<ClientNumber>(client).from;
        ShardRange { group, prefix, from: from.clone(), until: until.clone() }
    });
    let ranges = ranges.collect();
    let owners = Some(node.proposer.slots().as_ref());
    let mut scan = Scan::new(
        &node.store,
        ScanSpec { ranges, from: IndexPosition::new(), owners, with_values: false },
    )?;
    let mut part = Part::default();
    while part.items.len() < CANCELLATIONS_MAX {
        let Some((_, position, _)) = scan.next()? else {
            return Ok(Part { resume_after: None, ..part });
        };
        part.items.push((position.clone(), ()));
        part.resume_after = Some(position);
    }
    Ok(part)
}

pub(crate) async fn remove(
    service: &Service,
    session: &Arc<Session>,
    request: ClientDeregistrationRequest,
) -> Result<ClientDeregistrationResponse, Problem> {
    let node = &service.node;
    let client: ClientId = request.client_id.parse()?;
    if client.as_str() == ClientId::ADMIN {
        return Err(Problem::invalid("client_id", "'admin' cannot be removed"));
    }
    let tasks = Tasks::try_from(request.tasks)
        .map_err(|_| Problem::invalid("tasks", "must be REJECT, KEEP or CANCEL"))?;
    let row = client_in_scope(node, session, &client)?;
    let number = row.number;
    if tasks == Tasks::Cancel && number == session.caller.owner.client {
        let reason = "a client that removes itself cannot cancel its tasks, because it first \
                    loses its roles; keep them, or ask another administrator";
        return Err(Problem::invalid("tasks", reason));
    }
    let has_roles = row.grants != row.grants.without_roles();
    if tasks == Tasks::Cancel && has_roles {
        revoke_roles(node, session, client.clone(), row).await?;
    }
    let by_number =
        ClientDeregistrationRequest { client_id: number.to_string(), ..Default::default() };
    let budget = PageBudget { items: CANCELLATIONS_MAX, bytes: usize::MAX };
    let found = collect(node, session, &by_number, read_part, budget).await?;
    let count = found.items.len() as u64;
    let more = found.resume_after.is_some();
    let note = match tasks {
        Tasks::Reject if count > 0 => {
            let at_least = if more { "at least " } else { "" };
            let text = format!(
                "client '{client}' has {at_least}{count} tasks: specify whether to keep or cancel \
                 them"
            );
            return Err(Problem::new(Code::Conflict, text));
        }
        Tasks::Reject => String::new(),
        Tasks::Keep => {
            format!("{count}{} tasks of client {number} kept", if more { " or more" } else { "" })
        }
        Tasks::Cancel => {
            let found = found
                .items
                .iter()
                .map(|(position, ())| decode_position(position))
                .collect::<Result<_, _>>()?;
            cancel(node, session, number, found).await?;
            format!("{count} tasks cancelled")
        }
    };
    let response = ClientDeregistrationResponse {
        tasks: count,
        more,
        client_number: number.0,
        ..Default::default()
    };
    let has_more_to_cancel = more && tasks == Tasks::Cancel;
    if !has_more_to_cancel {
        administer(
            node,
            session,
            AdminAction::RemoveClient(client.clone(), number),
            "client.remove",
            client,
            note,
        )
        .await?;
    }
    Ok(response)
}

/// Removes all of the client's roles, but keeps the client registered.
async fn revoke_roles(
    node: &Node,
    session: &Session,
    client: ClientId,
    row: ClientRow,
) -> Result<(), Problem> {
    let ClientRow { password_hash: Redacted(password_hash), grants, policy, limits, .. } = row;
    let put = PutClient {
        client: client.clone(),
        password_hash,
        grants: grants.without_roles(),
        policy,
        limits,
        bootstrap_secret: None,
    };
    let note = "all roles revoked; cancelling its tasks";
    administer(node, session, AdminAction::PutClient(put), "client.register", client, note).await
}

/// Cancels the tasks as their owner, but under the administrator's name, which the tasks record.
async fn cancel(
    node: &Arc<Node>,
    administrator: &Session,
    number: ClientNumber,
    tasks: Vec<(NamespaceId, ItemId)>,
) -> Result<(), Problem> {
    let mut by_namespace: BTreeMap<NamespaceId, Vec<String>> = BTreeMap::new();
    for (namespace, id) in tasks {
        by_namespace.entry(namespace).or_default().push(id.to_string());
    }
    for (namespace, task_ids) in by_namespace {
        let owner = Owner { client: number, namespace };
        let name = administrator.caller.client.clone();
        let mut session = Session::on_behalf_of(name, owner, Roles::ALL, ClientLimits::default());
        // Use the administrators' reserve: the namespace may be using up its share of the budgets.
        session.caller.global_roles = administrator.caller.global_roles;
        for response in
            call(node, Arc::new(session), CancelTasksRequest { task_ids }).await?.responses
        {
            match Problem::check_response(response) {
                // The task has already finished.
                Err(Problem { code: Code::NotFound | Code::TooLate, .. }) | Ok(_) => {}
                Err(problem) => {
                    let text = format!(
                        "the client lost its roles but was not removed, because cancelling a task \
                         failed: {}",
                        problem.text
                    );
                    return Err(Problem { text, ..problem });
                }
            }
        }
    }
    Ok(())
}

/// Decodes a position in the per-client index, which starts with the namespace and ends with the
/// task ID.
fn decode_position(position: &[u8]) -> Result<(NamespaceId, ItemId), StoreError> {
    let parts = position.split_first_chunk::<4>().zip(position.last_chunk::<16>());
    let ((namespace, _), id) = parts
        .ok_or_else(|| StoreError::corrupt("a client's due-time index", "a key is too short"))?;
    Ok((NamespaceId(u32::from_be_bytes(*namespace)), ItemId::from_stored(*id)))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{
        AuthHandshake, ClientRegistrationRequest, CreateApiKeyRequest, GetTaskRequest,
        ListTasksRequest, PutNamespaceRequest,
    };

    use super::*;
    use crate::auth::Origin;
    use crate::login::handshake::authenticate;
    use crate::test_util::{
        DISK_FULL_REASON, REMOTE_SHARD, TestNode, assert_problem, local_task, unknown_id,
    };

    fn remove(client_id: &str, tasks: Tasks) -> ClientDeregistrationRequest {
        ClientDeregistrationRequest { client_id: client_id.into(), tasks: tasks.into() }
    }

    fn orders() -> ClientRegistrationRequest {
        ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "x".into(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn admin_removes_clients_except_built_in_admin() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        let removal = |name| remove(name, Tasks::Reject);
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), removal("orders")).await,
            Code::Unauthorized,
            "administrator",
        );
        fixture.call(&fixture.admin(), removal("orders")).await.unwrap();
        assert_problem(
            "repeated request",
            &fixture.expect_rejection(&fixture.admin(), removal("orders")).await,
            Code::NotFound,
            "'orders' not found",
        );
        assert_problem(
            "admin",
            &fixture.expect_rejection(&fixture.admin(), removal("admin")).await,
            Code::InvalidRequest,
            "cannot be removed",
        );
        assert_problem(
            "no name",
            &fixture.expect_rejection(&fixture.admin(), removal("")).await,
            Code::InvalidRequest,
            "client_id",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn removing_client_with_tasks_requires_keep_or_cancel() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        let first = fixture.session_of("orders");
        let mut ids = Vec::new();
        for _ in 0..3 {
            ids.push(fixture.call(&first, local_task()).await.unwrap().task_id);
        }
        let rejection =
            fixture.expect_rejection(&fixture.admin(), remove("orders", Tasks::Reject)).await;
        assert_problem(
            "neither keep nor cancel",
            &rejection,
            Code::Conflict,
            "'orders' has 3 tasks",
        );
        let kept = fixture.call(&fixture.admin(), remove("orders", Tasks::Keep)).await.unwrap();
        assert_eq!((kept.tasks, kept.more), (3, false));

        // A new client with the same name inherits nothing.
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        let second = fixture.session_of("orders");
        assert_ne!(second.caller.owner, first.caller.owner);
        let get = |id: &String| GetTaskRequest {
            task_id: id.clone(),
            history: false,
            ..Default::default()
        };
        assert_problem(
            "the previous client's task",
            &fixture.expect_rejection(&second, get(&ids[0])).await,
            Code::NotFound,
            "not found",
        );
        let removed_client = format!("#{}", kept.client_number);
        let list_kept = ListTasksRequest { client_id: removed_client, ..Default::default() };
        assert_eq!(
            fixture.call(&fixture.admin(), list_kept).await.unwrap().tasks.len(),
            3,
            "an administrator should see the kept tasks"
        );

        let id = fixture.call(&second, local_task()).await.unwrap().task_id;
        let cancelled =
            fixture.call(&fixture.admin(), remove("orders", Tasks::Cancel)).await.unwrap();
        assert_eq!((cancelled.tasks, cancelled.more), (1, false));
        let task = fixture.call(&fixture.admin(), get(&id)).await.unwrap().task.unwrap();
        assert_eq!(task.state(), boomerang_wire::proto::TaskState::Cancelled);
        let task = fixture.call(&fixture.admin(), get(&ids[0])).await.unwrap().task.unwrap();
        assert_eq!(task.ended_ms, 0, "the first client's tasks should not be cancelled");
    }

    #[tokio::test(start_paused = true)]
    async fn removal_does_not_need_the_share_of_the_clients_namespace() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        let client = fixture.session_of("orders");
        fixture.call(&client, local_task()).await.unwrap();
        let budget = &fixture.node.budgets.proposals;
        let _held = budget.charge(client.caller.holder(), budget.capacity() / 8 * 7);
        let admin = fixture.admin();
        let removal = fixture.call(&admin, remove("orders", Tasks::Cancel));
        let removed = tokio::time::timeout(std::time::Duration::from_secs(60), removal).await;
        assert_eq!(removed.expect("the removal should not wait").unwrap().tasks, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_admin_cancels_no_tasks_in_other_namespaces() {
        let fixture = TestNode::start().await;
        fixture
            .call(
                &fixture.admin(),
                PutNamespaceRequest { name: "shop".into(), ..Default::default() },
            )
            .await
            .unwrap();
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        let task_in_default =
            fixture.call(&fixture.session_of("orders"), local_task()).await.unwrap().task_id;
        // The client now has a role only in `shop`.
        let shop_only =
            ClientRegistrationRequest { roles: vec!["producer@shop".into()], ..orders() };
        fixture.call(&fixture.admin(), shop_only).await.unwrap();
        let response =
            fixture.call(&fixture.admin_of("shop"), remove("orders", Tasks::Cancel)).await.unwrap();
        assert_eq!(response.tasks, 0, "tasks in other namespaces should not be counted");
        let get = GetTaskRequest { task_id: task_in_default, ..Default::default() };
        let task = fixture.call(&fixture.admin(), get).await.unwrap().task.unwrap();
        assert_eq!(task.ended_ms, 0, "the task should not be cancelled");
    }

    /// Registers `orders` with `roles` and starts to remove it. Returns an API key of the client.
    async fn start_removal(fixture: &TestNode, roles: &str) -> String {
        let admin = fixture.admin();
        let roles = roles.split(' ').map(str::to_owned).collect();
        fixture.call(&admin, ClientRegistrationRequest { roles, ..orders() }).await.unwrap();
        let key = fixture.call(&admin, key_for_orders()).await.unwrap().key;
        let client: ClientId = "orders".parse().unwrap();
        let row = client_in_scope(&fixture.node, &admin, &client).unwrap();
        revoke_roles(&fixture.node, &admin, client, row).await.unwrap();
        key
    }

    fn key_for_orders() -> CreateApiKeyRequest {
        CreateApiKeyRequest { client_id: "orders".into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn removal_in_progress_does_not_change_who_manages_client() {
        let fixture = TestNode::start().await;
        for name in ["shop", "other"] {
            let namespace = PutNamespaceRequest { name: name.into(), ..Default::default() };
            fixture.call(&fixture.admin(), namespace).await.unwrap();
        }
        let shop = fixture.admin_of("shop");
        let other = fixture.admin_of("other");
        let global = fixture.admin();
        for (roles, outsider, manager) in [
            ("producer@shop", &other, &shop),
            ("producer@shop viewer@other", &shop, &global),
            ("producer@shop viewer@*", &shop, &global),
        ] {
            start_removal(&fixture, roles).await;
            for rejection in [
                fixture.expect_rejection(outsider, orders()).await,
                fixture.expect_rejection(outsider, key_for_orders()).await,
                fixture.expect_rejection(outsider, remove("orders", Tasks::Keep)).await,
            ] {
                assert_problem(roles, &rejection, Code::Unauthorized, "all namespaces");
            }
            fixture.call(manager, remove("orders", Tasks::Cancel)).await.expect(roles);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_gains_no_access_from_removal_in_progress() {
        let fixture = TestNode::start().await;
        let key = start_removal(&fixture, "producer").await;
        let handshake = AuthHandshake { token: key.clone(), ..Default::default() };
        let origin = Origin { address: ([10, 0, 0, 1], 1).into(), cert_identity: None };
        let rejection =
            authenticate(&fixture.service.login, handshake, &origin, Default::default())
                .await
                .unwrap_err();
        assert_problem("login", &rejection, Code::Unauthorized, "has no role");

        let promoted = ClientRegistrationRequest { is_admin: true, ..orders() };
        fixture.call(&fixture.admin(), promoted).await.unwrap();
        assert!(fixture.identity_of(&key).await.is_err(), "the client left its namespace");
    }

    #[tokio::test(start_paused = true)]
    async fn client_remains_until_all_tasks_are_cancelled() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        let id = fixture.call(&fixture.session_of("orders"), local_task()).await.unwrap().task_id;
        let number = fixture.session_of("orders").caller.owner.client;
        let mut tasks = vec![(NamespaceId::DEFAULT, id.parse().unwrap())];
        cancel(&fixture.node, &fixture.admin(), number, tasks.clone()).await.unwrap();
        cancel(&fixture.node, &fixture.admin(), number, tasks.clone())
            .await
            .expect("already cancelled tasks should be ignored");
        let fixture = fixture.with_another_node();
        tasks.push((NamespaceId::DEFAULT, unknown_id(REMOTE_SHARD).parse().unwrap()));
        let problem = cancel(&fixture.node, &fixture.admin(), number, tasks).await.unwrap_err();
        assert_problem("shard without a leader", &problem, Code::NotLeader, "was not removed");
    }

    #[tokio::test(start_paused = true)]
    async fn low_disk_and_hung_disk_return_different_errors() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.admin(), remove("orders", Tasks::Reject)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.hang_disk();
        let rejection =
            fixture.expect_rejection(&fixture.admin(), remove("orders", Tasks::Reject)).await;
        assert_problem("hung disk", &rejection, Code::MaybeDone, "may have been");
    }
}
