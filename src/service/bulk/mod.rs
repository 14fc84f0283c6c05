//! Bulk changes to all tasks that match a filter. Group 0 stores them, and [`runner`] applies them.

mod list;
pub mod runner;
mod start;
mod stop;

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_dispatch::propose::Ask;
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{BulkAction, BulkChange, BulkProgress, BulkRow, BulkState};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::{BulkStep, Reply, Request};
use boomerang_task::{ClientNumber, GroupId, Owner, Right};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::bulk_change::{Action, State};
use tokio::sync::watch;

use crate::admin::page;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::tasks::trigger::TRIGGER_KEY_TTL_MS;

/// Age at which a change that still runs fails: well before the keys expire that keep it from triggering a task twice.
pub(crate) const RUNNING_MS_MAX: u64 = TRIGGER_KEY_TTL_MS / 2;
/// Owners whose changes are on one page.
const OWNERS_PER_PAGE: usize = 32;

/// Connects bulk operations to the [`runner`].
pub(crate) struct BulkService {
    pub node: Arc<Node>,
    /// Authentication is disabled, so stored roles do not apply.
    pub is_open: bool,
    /// Signalled when this node has stored a step of a bulk change.
    pub changed: watch::Sender<()>,
}

/// A page of changes by owner, and the key behind which the next page begins.
pub(crate) type OwnersPage = (Vec<(Owner, BulkRow)>, Option<Vec<u8>>);

/// The changes of the owners that are wanted, from behind a key on.
pub(crate) fn owners_page(
    node: &Node,
    behind: Option<Vec<u8>>,
    is_wanted: impl Fn(Owner) -> bool,
) -> Result<OwnersPage, StoreError> {
    let (first, until) = Key::bulk_range();
    let from = behind.map(|key| Key::from_stored(key).join(&[0])).filter(|from| *from > first).unwrap_or(first);
    let take = |key: &[u8], value: &[u8]| match parse_state(key) {
        Some((_, Parsed::Bulk(owner))) if is_wanted(owner) => Ok(Some((owner, codec::decode(value)?))),
        _ => Ok(None),
    };
    blocking::in_place(|| page(node, (from, until), OWNERS_PER_PAGE, take))
}

pub(crate) async fn store(service: &BulkService, owner: Owner, number: u64, step: BulkStep) -> Result<Reply, Problem> {
    let reply =
        service.node.proposer.ask(GroupId::CLUSTER, Ask::Plain(Request::Bulk(owner, number, Box::new(step)))).await?;
    service.changed.send_replace(());
    Ok(reply)
}

pub(crate) fn of_owner(node: &Node, owner: Owner) -> Result<BulkRow, StoreError> {
    Ok(blocking::in_place(|| get_row(&node.store, &Key::bulk(owner)))?.unwrap_or_default())
}

pub(crate) fn read(node: &Node, owner: Owner, number: u64) -> Result<BulkChange, Problem> {
    let found = of_owner(node, owner)?.0.into_iter().find(|change| change.number == number);
    found.ok_or_else(|| not_found(owner, number))
}

fn id(owner: Owner, number: u64) -> String {
    format!("{:x}-{number:016x}", owner.client.0)
}

fn not_found(owner: Owner, number: u64) -> Problem {
    let text = format!("bulk change {} is not known: it was never started, or is no longer kept", id(owner, number));
    Problem::new(Code::NotFound, text)
}

/// The change with this id and its owner, if the right of the caller reaches that far.
pub(crate) fn named(node: &Node, session: &Session, id: &str, right: Right) -> Result<(Owner, BulkChange), Problem> {
    let hex = |digits| u64::from_str_radix(digits, 16).ok();
    let parts = id.split_once('-').and_then(|(client, number)| hex(client).zip(hex(number)));
    let (client, number) = parts.ok_or_else(|| Problem::invalid("id: is not that of a bulk change"))?;
    let owner = Owner { client: ClientNumber(client), ..session.caller.owner };
    if !session.caller.reach(right).holds(owner) {
        return Err(not_found(owner, number));
    }
    Ok((owner, read(node, owner, number)?))
}

pub(crate) fn shown(owner: Owner, change: BulkChange) -> proto::BulkChange {
    let BulkChange { number, order, client, started_ms, updated_ms, progress, .. } = change;
    let BulkProgress { state, found, done, not_found, too_late, refused, problem, .. } = progress;
    let action = match order.action {
        BulkAction::Cancel => Action::Cancel,
        BulkAction::Pause => Action::Pause,
        BulkAction::Resume => Action::Resume,
        BulkAction::Trigger => Action::Trigger,
    };
    let state = match state {
        BulkState::Running => State::Running,
        BulkState::Done => State::Done,
        BulkState::Stopped => State::Stopped,
        BulkState::Failed => State::Failed,
    };
    proto::BulkChange {
        id: id(owner, number),
        client_id: client.to_string(),
        action: action.into(),
        dry_run: order.dry_run,
        state: state.into(),
        found,
        done,
        not_found,
        too_late,
        refused,
        started_ms,
        updated_ms,
        problem,
    }
}
