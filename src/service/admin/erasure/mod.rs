//! Erases a namespace, or the items in it that have a label.
//!
//! An erasure is a record in the system shard, whose leader takes it through these stages:
//!
//! ```text
//!   Scanning  Every shard rejects new items that match. Then each deletes those that it has.
//!   Cleaning  Every node rewrites its files, so that they hold no deleted row.
//!   Done
//! ```
//!
//! [`runner`] advances the records, [`shard`] does one shard's part of the scan, and [`cleanup`] does
//! one node's part of the cleaning. Each step can be repeated, so a new leader simply continues.
//!
//! It is not a bulk change, because that is stored in the namespace that it changes, and reaches only
//! the items that an API lists.

pub(crate) mod cleanup;
pub(crate) mod runner;
pub(crate) mod shard;

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::random::new_rng;
use boomerang_core::locks::Mutex;
use boomerang_core::{
    ClientId, ClientLimits, Invalid, LabelHash, NamespaceId, NamespaceName, Owner, Roles, Tags,
};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::{ErasedKind, Erasure, ErasureStage, ErasuresRow};
use boomerang_shard::erase::{NewErasure, UNFINISHED_MAX};
use boomerang_shard::{AdminAction, Reply};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::erasure::State;
use rand::RngExt;

use super::{propose, unknown_namespace};
use crate::Service;
use crate::audit::caller_entry;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

/// On the leader of the system shard: what each erasure, by ID, is waiting for.
pub(crate) type Obstacles = Mutex<BTreeMap<u64, String>>;

pub(crate) async fn start(
    service: &Service,
    session: &Session,
    request: proto::StartErasure,
) -> Result<proto::Erasure, Problem> {
    let node = &service.node;
    let new = validate(node, session, request)?;
    node.throttle.admit_administrative(&session.caller, node.clock.now_ms())?;
    let action = if new.dry_run { "namespace.preview_erasure" } else { "namespace.erase" };
    let extent = if new.label.is_some() { "one label" } else { "the whole namespace" };
    let note = format!("{extent}; erasure {}", format_id(new.id));
    let entry = caller_entry(&session.caller, action, &new.namespace, note);
    match propose(node, session, AdminAction::StartErasure(new.clone()), entry, None).await? {
        Reply::NotFound => return Err(unknown_namespace(&new.namespace)),
        Reply::OverQuota => {
            let text = format!(
                "too many erasures are unfinished, of which at most {UNFINISHED_MAX} can be \
                 scanning; 'boomtool namespace erasures' shows what they are waiting for"
            );
            return Err(Problem::new(Code::LimitReached, text));
        }
        _ => {}
    }
    let erasures = read(node)?.erasures;
    let found = erasures.iter().rfind(|erasure| erasure.id == new.id || new.repeats(erasure));
    let ended = || Problem::new(Code::Conflict, "an identical erasure has just ended its scan");
    Ok(to_proto(service, found.ok_or_else(ended)?))
}

fn validate(
    node: &Node,
    session: &Session,
    request: proto::StartErasure,
) -> Result<NewErasure, Problem> {
    let proto::StartErasure { namespace, label, all, dry_run } = request;
    let namespace =
        namespace.parse::<NamespaceName>().map_err(|error| error.in_field("namespace"))?;
    let label = match (label.as_str(), all) {
        ("", false) => return Err(Problem::invalid("label", "is required unless all is set")),
        ("", true) => None,
        (label, false) => Some(parse_label(label)?),
        (_, true) => return Err(Problem::invalid("all", "must not be set together with label")),
    };
    if all && namespace == NamespaceName::default() {
        let reason = "the default namespace cannot be erased as a whole; erase by label";
        return Err(Problem::invalid("all", reason));
    }
    if all && node.directory.namespace(&namespace)? == Some(session.caller.owner.namespace) {
        let reason = "is the one that this session is in; log in to another namespace to erase it";
        return Err(Problem::invalid("namespace", reason));
    }
    let client = session.caller.client.clone();
    Ok(NewErasure { id: new_rng().random(), namespace, label, dry_run, client })
}

fn parse_label(text: &str) -> Result<LabelHash, Invalid> {
    // Lists would take it for a prefix, and the caller would believe that all of those are erased.
    let exact = text.split_once('=').filter(|_| !text.ends_with('*'));
    let invalid = || Invalid::new("label", "must have the form key=value, without a wildcard");
    let (key, value) = exact.ok_or_else(invalid)?;
    Tags::new("", [(key.to_owned(), value.to_owned())])
        .map_err(|error| error.rename("labels", "label"))?;
    Ok(LabelHash::new(key, value))
}

/// Runs on the leader of the system shard.
pub(crate) fn list(service: &Service) -> Result<proto::Erasures, Problem> {
    let erasures = read(&service.node)?.erasures;
    let erasures = erasures.iter().rev().map(|erasure| to_proto(service, erasure)).collect();
    Ok(proto::Erasures { erasures })
}

fn read(node: &Node) -> Result<ErasuresRow, StoreError> {
    Ok(Key::erasures().read(&node.store)?.unwrap_or_default())
}

fn format_id(id: u64) -> String {
    format!("{id:016x}")
}

/// A session for this node's own requests. It uses the administrators' reserve of the budgets.
fn own_session(namespace: NamespaceId) -> Arc<Session> {
    let client = ClientId::ADMIN.parse().expect("it is a valid name");
    let owner = Owner::whole_namespace(namespace);
    let mut session = Session::on_behalf_of(client, owner, Roles::ALL, ClientLimits::default());
    session.caller.global_roles = Roles::ALL;
    Arc::new(session)
}

fn to_proto(service: &Service, erasure: &Erasure) -> proto::Erasure {
    let shards = service.node.router.all_shards().count() as u32 + 1;
    let (state, shards_done) = match &erasure.progress.stage {
        ErasureStage::Scanning(position) => (State::Scanning, position.shards_done.into()),
        ErasureStage::Cleaning(_) => (State::Cleaning, shards),
        ErasureStage::Done => (State::Done, shards),
    };
    let count = |kind: ErasedKind| erasure.progress.counts[kind as usize];
    let obstacle = service.erasure_obstacles.lock().get(&erasure.id).cloned();
    proto::Erasure {
        id: format_id(erasure.id),
        namespace: erasure.name.to_string(),
        all: erasure.selection.label.is_none(),
        dry_run: erasure.dry_run,
        state: state.into(),
        client_id: erasure.client.to_string(),
        started_ms: erasure.started_ms,
        updated_ms: erasure.updated_ms,
        counts: Some(proto::ErasedCounts {
            tasks: count(ErasedKind::Task),
            jobs: count(ErasedKind::Job),
            runs: count(ErasedKind::Run),
            dead_letters: count(ErasedKind::DeadLetter),
            history_entries: count(ErasedKind::HistoryEntry),
            idempotency_keys: count(ErasedKind::IdempotencyKey),
            clients: count(ErasedKind::Client),
            definitions: count(ErasedKind::Definition),
        }),
        shards_done,
        shards,
        waiting_for: obstacle.filter(|_| !erasure.is_done()).unwrap_or_default(),
    }
}
