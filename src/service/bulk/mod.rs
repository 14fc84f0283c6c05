//! What the operations on bulk changes share: how one is named, found, stored and shown.

use super::administration::page;
use super::trigger_task::TRIGGER_KEY_TTL_MS;
use crate::blocking;
use crate::propose::Ask;
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::shard::{BulkStep, Reply, Request};
use crate::store::keys::{Key, Parsed, parse_state};
use crate::store::overlay::get_row;
use crate::store::rows::{BulkAction, BulkChange, BulkProgress, BulkRow, BulkState};
use crate::store::{StoreError, codec};
use crate::task::{ClientNumber, GroupId, Owner, Right};
use crate::wire::problems::Code;
use crate::wire::proto;
use crate::wire::proto::bulk_change::{Action, State};

/// Age at which a change that still runs fails: well before the keys expire that keep it from triggering a task twice.
pub(in crate::server) const RUNNING_MS_MAX: u64 = TRIGGER_KEY_TTL_MS / 2;
/// Owners whose changes are on one page.
const OWNERS_PER_PAGE: usize = 32;

/// A page of changes by owner, and the key behind which the next page begins.
pub(in crate::server) type OwnersPage = (Vec<(Owner, BulkRow)>, Option<Vec<u8>>);

/// The changes of the owners that are wanted, from behind a key on.
pub(in crate::server) fn owners_page(
    service: &Service,
    behind: Option<Vec<u8>>,
    is_wanted: impl Fn(Owner) -> bool,
) -> Result<OwnersPage, StoreError> {
    let (first, until) = Key::bulk_range();
    let from = behind.map(|key| Key::from_stored(key).join(&[0])).filter(|from| *from > first).unwrap_or(first);
    let take = |key: &[u8], value: &[u8]| match parse_state(key) {
        Some((_, Parsed::Bulk(owner))) if is_wanted(owner) => Ok(Some((owner, codec::decode(value)?))),
        _ => Ok(None),
    };
    blocking::in_place(|| page(service, (from, until), OWNERS_PER_PAGE, take))
}

pub(in crate::server) async fn store(
    service: &Service,
    owner: Owner,
    number: u64,
    step: BulkStep,
) -> Result<Reply, Problem> {
    let reply =
        service.proposer.ask(GroupId::CLUSTER, Ask::Plain(Request::Bulk(owner, number, Box::new(step)))).await?;
    service.bulk_news.send_replace(());
    Ok(reply)
}

pub(super) fn of_owner(service: &Service, owner: Owner) -> Result<BulkRow, StoreError> {
    Ok(blocking::in_place(|| get_row(&service.store, &Key::bulk(owner)))?.unwrap_or_default())
}

pub(in crate::server) fn read(service: &Service, owner: Owner, number: u64) -> Result<BulkChange, Problem> {
    let found = of_owner(service, owner)?.0.into_iter().find(|change| change.number == number);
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
pub(super) fn named(
    service: &Service,
    session: &Session,
    id: &str,
    right: Right,
) -> Result<(Owner, BulkChange), Problem> {
    let hex = |digits| u64::from_str_radix(digits, 16).ok();
    let parts = id.split_once('-').and_then(|(client, number)| hex(client).zip(hex(number)));
    let (client, number) = parts.ok_or_else(|| Problem::invalid("id: is not that of a bulk change"))?;
    let owner = Owner { client: ClientNumber(client), ..session.caller.owner };
    if !session.caller.reach(right).holds(owner) {
        return Err(not_found(owner, number));
    }
    Ok((owner, read(service, owner, number)?))
}

pub(super) fn shown(owner: Owner, change: BulkChange) -> proto::BulkChange {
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
