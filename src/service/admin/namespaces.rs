//! Creates, updates and lists namespaces.

use std::sync::Arc;

use boomerang_callback::guard::AllowedNetwork;
use boomerang_core::time_format::format_duration;
use boomerang_core::{Invalid, NamespaceName, Role, Roles};
use boomerang_schema::rows::NamespaceRetry;
use boomerang_shard::AdminAction;
use boomerang_wire::convert::{retry_from, retry_to};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    FeedSettings, ListNamespacesRequest, ListNamespacesResponse, Namespace, PutNamespaceRequest,
    PutNamespaceResponse,
};

use super::{administer, unknown_namespace};
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::{Service, feed};

const NOTE_BYTES_MAX: usize = 256;
/// Low enough that a list of all namespaces fits in one response.
const NAMESPACES_MAX: usize = 1_000;
/// Limits for `callback_allow`, which is part of that list.
const NETWORKS_MAX: usize = 16;
const NETWORKS_BYTES_MAX: usize = 400;

/// Creates a namespace, or updates its note and its settings.
pub(crate) async fn put(
    service: &Service,
    session: &Arc<Session>,
    request: PutNamespaceRequest,
) -> Result<PutNamespaceResponse, Problem> {
    let node = &service.node;
    let PutNamespaceRequest { name, note, retry, history_feed, callback_allow, suspended } =
        request;
    let name: NamespaceName = name.parse()?;
    if note.len() > NOTE_BYTES_MAX {
        return Err(Invalid::new("note", format!("must be at most {NOTE_BYTES_MAX} bytes")).into());
    }
    let existing = node.directory.namespaces()?;
    // A misspelled name must not look like a successful suspension.
    if suspended == Some(true) && !existing.contains_key(&name) {
        return Err(unknown_namespace(&name));
    }
    if existing.len() >= NAMESPACES_MAX && !existing.contains_key(&name) {
        let text = format!(
            "the limit of {NAMESPACES_MAX} namespaces is reached; erase one, or use labels to \
             group tasks"
        );
        return Err(Problem::new(Code::LimitReached, text));
    }
    let retry = retry.as_ref().map(retry_defaults).transpose()?;
    let feed_limits = history_feed.map(feed::limits_from).transpose()?;
    let networks = callback_allow.map(|networks| valid_networks(networks.values)).transpose()?;
    let changes_settings = retry.is_some() || feed_limits.is_some() || networks.is_some();
    // A request that only suspends or resumes stores nothing else, so that it works while the disk
    // is low.
    let only_suspends = suspended.is_some() && !changes_settings && note.is_empty();
    let note = match existing.get(&name) {
        Some(row) if note.is_empty() && changes_settings => row.note.clone(),
        _ => note,
    };
    if !only_suspends {
        let change = AdminAction::PutNamespace(name.clone(), note);
        // The entry omits the note, because it outlasts an erasure of the namespace.
        administer(node, session, change, "namespace.put", &name, "").await?;
    }
    if let Some(suspended) = suspended {
        let action = if suspended { "namespace.suspend" } else { "namespace.resume" };
        administer(node, session, AdminAction::Suspend(name.clone(), suspended), action, &name, "")
            .await?;
    }
    if let Some(retry) = retry {
        let change = AdminAction::PutRetryDefaults(name.clone(), retry);
        administer(node, session, change, "namespace.retry", &name, "").await?;
        node.directory.clear_retry_cache();
    }
    if let Some(networks) = networks {
        let note = format!("[{}]", networks.join(", "));
        let change = AdminAction::PutCallbackAllow(name.clone(), networks);
        administer(node, session, change, "namespace.callback_allow", &name, note).await?;
    }
    if let Some(limits) = feed_limits {
        let note = limits.map_or_else(
            || "disabled".to_owned(),
            |limits| {
                format!("{}, {} bytes", format_duration(limits.retention_ms), limits.bytes_max)
            },
        );
        let id = node.directory.namespace(&name)?.ok_or_else(|| unknown_namespace(&name))?;
        let change = AdminAction::PutFeed(id, limits);
        administer(node, session, change, "namespace.history_feed", &name, note).await?;
        feed::distribute_settings(node, session).await?;
    }
    Ok(PutNamespaceResponse::default())
}

fn valid_networks(networks: Vec<String>) -> Result<Vec<String>, Invalid> {
    let invalid = |reason: String| Invalid::new("callback_allow", reason);
    let bytes: usize = networks.iter().map(String::len).sum();
    if networks.len() > NETWORKS_MAX || bytes > NETWORKS_BYTES_MAX {
        return Err(invalid(format!(
            "the limit is {NETWORKS_MAX} networks and {NETWORKS_BYTES_MAX} bytes in total"
        )));
    }
    for text in &networks {
        if text.parse::<AllowedNetwork>().map_err(invalid)?.is_for_all_namespaces {
            return Err(invalid(format!("'{text}': '@*' is valid only in --callback-allow")));
        }
    }
    Ok(networks)
}

fn retry_defaults(defaults: &proto::RetryDefaults) -> Result<NamespaceRetry, Invalid> {
    let convert = |field, policy: Option<&proto::RetryPolicy>| {
        policy.map(retry_from).transpose().map_err(|error| error.rename("retry", field))
    };
    Ok(NamespaceRetry {
        callback: convert("retry.callbacks", defaults.callbacks.as_ref())?,
        job: convert("retry.jobs", defaults.jobs.as_ref())?,
    })
}

/// Lists the namespaces in which the caller has a role.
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
            suspended: row.is_suspended,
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
            callback_allow: if roles.has(Role::Admin) { row.callback_allow } else { Vec::new() },
            roles: roles.iter().map(|role| role.to_string()).collect(),
        })
    });
    Ok(ListNamespacesResponse { namespaces: visible.collect(), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::FRAME_BYTES_MAX;
    use prost::Message;

    use super::*;
    use crate::test_util::{DISK_FULL_REASON, TestNode, assert_problem};

    fn put_request(name: &str, note: &str) -> PutNamespaceRequest {
        PutNamespaceRequest { name: name.into(), note: note.into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_defaults_apply_to_new_tasks_and_jobs() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let attempts = async || {
            let callback = Some(proto::CallbackConfig {
                protocol: proto::callback_config::Protocol::Http.into(),
                endpoint: "http://h/".into(),
                ..Default::default()
            });
            let task = proto::Task { callback, delay_ms: 3_600_000, ..Default::default() };
            let mut client = fixture.client();
            Arc::get_mut(&mut client).unwrap().policy = None;
            let task_id = fixture.call(&client, task).await.unwrap().task_id;
            let get = proto::GetTaskRequest { task_id, ..Default::default() };
            let task = fixture.call(&fixture.client(), get).await.unwrap().task.unwrap();
            task.retry.unwrap().max_attempts
        };
        let policy = |max_attempts| Some(proto::RetryPolicy { max_attempts, ..Default::default() });
        let job_attempts = async |input| {
            let jobs = vec![proto::NewJob { input: Some(input), ..Default::default() }];
            let create = proto::CreateJobsRequest { jobs, ..Default::default() };
            let job_id =
                fixture.call(&fixture.client(), create).await.unwrap().jobs.remove(0).job_id;
            let get = proto::GetJobRequest { job_id, ..Default::default() };
            fixture.call(&fixture.client(), get).await.unwrap().job.unwrap().attempts_max
        };
        let command = Some(proto::JobCommand { shell: "true".into(), ..Default::default() });
        let command = proto::JobInput { command, ..Default::default() };
        let handler = proto::JobInput { handler: "send".into(), ..Default::default() };
        for (retry, expected) in [
            (proto::RetryDefaults { callbacks: policy(7), jobs: policy(9) }, [7, 9, 9, 9]),
            (proto::RetryDefaults::default(), [36, 36, 36, 3]),
        ] {
            let request = PutNamespaceRequest { retry: Some(retry), ..put_request("default", "") };
            fixture.call(&fixture.admin(), request).await.unwrap();
            let found = [
                attempts().await,
                job_attempts(handler.clone()).await,
                job_attempts(proto::JobInput::default()).await,
                job_attempts(command.clone()).await,
            ];
            assert_eq!(found, expected, "a task, a handler, a payload and a command");
        }
    }

    fn allow_request(name: &str, networks: &[&str]) -> PutNamespaceRequest {
        let values = networks.iter().map(ToString::to_string).collect();
        let callback_allow = Some(proto::put_namespace_request::Networks { values });
        PutNamespaceRequest { callback_allow, ..put_request(name, "") }
    }

    #[tokio::test(start_paused = true)]
    async fn callback_allow_is_validated_and_shown_only_to_administrators() {
        let fixture = TestNode::start().await;
        let admin = fixture.admin();
        for (networks, text) in [
            (&["localhost"][..], "not a valid network"),
            (&["10.0.0.1@*"], "only in --callback-allow"),
            (&["10.0.0.1"; NETWORKS_MAX + 1], "the limit is"),
        ] {
            let request = allow_request("default", networks);
            let rejection = fixture.expect_rejection(&admin, request).await;
            assert_problem(text, &rejection, Code::InvalidRequest, text);
        }
        fixture.call(&admin, allow_request("default", &["10.1.2.0/24:80"])).await.unwrap();
        fixture.call(&admin, put_request("default", "another change")).await.unwrap();
        for (session, expected) in [(admin, "10.1.2.0/24:80"), (fixture.client(), "")] {
            let response = fixture.call(&session, ListNamespacesRequest {}).await.unwrap();
            assert_eq!(response.namespaces[0].callback_allow.join(","), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changing_a_setting_keeps_the_note() {
        let fixture = TestNode::start().await;
        let without_note = put_request("default", "");
        let retry = PutNamespaceRequest { retry: Some(Default::default()), ..without_note.clone() };
        for (request, note) in
            [(put_request("default", "x"), "x"), (retry, "x"), (without_note, "")]
        {
            fixture.call(&fixture.admin(), request).await.unwrap();
            let response = fixture.call(&fixture.admin(), ListNamespacesRequest {}).await.unwrap();
            assert_eq!(response.namespaces[0].note, note);
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "ci: slow"]
    async fn all_namespaces_fit_in_one_response() {
        let fixture = TestNode::start().await;
        let name = |n: usize| format!("{n:0>64}");
        let note = "x".repeat(NOTE_BYTES_MAX);
        for n in 1..NAMESPACES_MAX {
            fixture.call(&fixture.admin(), put_request(&name(n), &note)).await.unwrap();
        }
        assert_problem(
            "over the limit",
            &fixture.expect_rejection(&fixture.admin(), put_request("one-more", "")).await,
            Code::LimitReached,
            "1000 namespaces",
        );
        fixture
            .call(&fixture.admin(), put_request(&name(1), &note))
            .await
            .expect("updating an existing namespace should succeed at the limit");
        let response = fixture.call(&fixture.admin(), ListNamespacesRequest {}).await.unwrap();
        assert_eq!(response.namespaces.len(), NAMESPACES_MAX);
        let networks_bytes = NAMESPACES_MAX * (NETWORKS_BYTES_MAX + 3 * NETWORKS_MAX);
        assert!(
            response.encoded_len() + networks_bytes < FRAME_BYTES_MAX - 1_024,
            "{} bytes",
            response.encoded_len()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn update_keeps_namespace_number() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.admin(), put_request("shop", "")).await.unwrap();
        fixture.call(&fixture.admin(), put_request("other", "")).await.unwrap();
        let number = |name: &str| fixture.node.directory.namespace(&name.parse().unwrap()).unwrap();
        let shop = number("shop");
        fixture.call(&fixture.admin(), put_request("shop", "what is sold")).await.unwrap();
        assert_eq!(number("shop"), shop);
        assert_ne!(number("other"), shop);
        assert_problem(
            "invalid name",
            &fixture.expect_rejection(&fixture.admin(), put_request("A Shop", "")).await,
            Code::InvalidRequest,
            "namespace",
        );
        let long_note = put_request("shop", &"x".repeat(NOTE_BYTES_MAX + 1));
        assert_problem(
            "a long note",
            &fixture.expect_rejection(&fixture.admin(), long_note).await,
            Code::InvalidRequest,
            "note",
        );
        let rejection =
            fixture.expect_rejection(&fixture.admin_of("shop"), put_request("shop", "")).await;
        assert_problem("namespace administrator", &rejection, Code::Unauthorized, "all namespaces");
    }

    #[tokio::test(start_paused = true)]
    async fn low_disk_and_hung_disk_return_different_errors() {
        let fixture = TestNode::start().await;
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.admin(), put_request("shop", "")).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.admin(), put_request("shop", "")).await,
            Code::MaybeDone,
            "may have been",
        );
    }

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
