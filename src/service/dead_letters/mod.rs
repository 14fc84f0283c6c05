//! Lists, replays and purges dead letters, oldest first, using one index per client.
//!
//! A replay or purge by filter handles one page per request and returns a cursor, so the client
//! can show progress or stop.

mod get;
mod group;
mod list;
mod purge;
mod replay;

use std::sync::Arc;

use boomerang_dispatch::propose::Ask;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{CopyState, DeadLetterRow};
use boomerang_shard::{Reply, with_payload};
use boomerang_task::{DeadLetterId, FailureClass, GroupId, InstantMs, Invalid, Reach, Right, TaskId};
use boomerang_wire::convert::{callback_shown, failure_class_from, failure_to, headers_to, retry_to, url_shown};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{DeadLetter, DeadLetterFilter};
use boomerang_wire::routing::Access;
use futures::StreamExt;
use futures::future::join_all;
use tokio::sync::Semaphore;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::leader::seek;
use crate::routing::pages::{InParts, gather, read_all};
use crate::scan::{Lane, Part, Place, Range, Room, Scan, place_behind, token};

/// Of the index of dead letters, in cursors.
const INDEX: char = 'd';
const LETTERS_DEFAULT: u32 = 100;
const LETTERS_MAX: u32 = 1_000;
/// Rows looked at for one page.
const LOOKED_AT_MAX: usize = 10_000;
/// Replayed or purged at a time, by one request.
const CHANGED_AT_ONCE_MAX: usize = 256;
/// Of dead letters that one request has played again at a time: they come into memory, and others need room there, too.
const PAYLOADS_AT_ONCE_BYTES: usize = 8 * 1024 * 1024;
/// Asked of other nodes at a time, for one request.
const ASKED_AT_A_TIME: usize = 32;

/// How many a page shows, by what was asked for; 0 leaves it to the node.
pub(crate) fn limit(limit: u32) -> usize {
    let limit = if limit == 0 { LETTERS_DEFAULT } else { limit.min(LETTERS_MAX) };
    limit as usize
}

/// The cursor behind `place`; empty at the end.
pub(crate) fn next_token(more_behind: Option<Place>) -> String {
    more_behind.map_or_else(String::new, |place| token(INDEX, &place))
}

/// A request that does something to each dead letter it names or chooses.
pub(crate) trait Changes: InParts<Item = ()> {
    fn choice(&self) -> Choice<'_>;

    /// The same, with a cursor.
    fn going_on(&self, next_token: String) -> Self;

    /// For one dead letter.
    fn one(&self, id: DeadLetterId) -> Self;

    /// The dead letters that the caller may apply this request to.
    fn caller_reach(&self, session: &Session) -> Result<Reach, Problem> {
        Ok(session.caller.reach(Right::Change))
    }

    /// What the leader of its shard is asked for.
    fn ask(&self, node: &Node, letter: DeadLetterId, reach: Reach) -> Result<Ask, Problem>;
}

/// What a request to replay or to purge names.
#[derive(Clone, Copy)]
pub(crate) struct Choice<'a> {
    pub ids: &'a [String],
    pub filter: Option<&'a DeadLetterFilter>,
    pub limit: u32,
    pub next_token: &'a str,
}

impl<'a> Choice<'a> {
    pub fn room(self) -> Room {
        let items = match self.limit {
            0 => CHANGED_AT_ONCE_MAX,
            wanted => limit(wanted).min(CHANGED_AT_ONCE_MAX),
        };
        Room { items, bytes: usize::MAX }
    }

    /// What dies while this goes on is not part of it: a receiver that fails at once would keep it busy for ever. The
    /// cursor carries the bound, and behind it where to go on.
    fn bound(self, node: &Node) -> Result<(InstantMs, &'a str), Problem> {
        match self.next_token {
            "" => Ok((node.clock.now_ms() + 1, "")),
            token => {
                let parts = token.split_once('-').and_then(|(bound, rest)| Some((bound.parse().ok()?, rest)));
                Ok(parts.ok_or_else(foreign_token)?)
            }
        }
    }

    /// Those that are named one by one; `None` when there is a filter instead.
    fn named(self, node: &Node) -> Result<Option<Chosen>, Problem> {
        let count = self.ids.len();
        if count == 0 {
            return Ok(None);
        }
        if count > LETTERS_MAX as usize {
            return Err(Invalid::new(format!("dead_letter_ids: {count} of them, the limit is {LETTERS_MAX}")).into());
        }
        let letters = self.ids.iter().map(|id| group_of(node, id).map(|(id, _)| id)).collect::<Result<_, _>>()?;
        Ok(Some(Chosen { letters, next_token: String::new() }))
    }

    /// Some shards' part of what a filter chooses: only the places.
    pub fn part(self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<()>, Problem> {
        let mut filter = Filter::new(node, session, self.filter, Right::Change)?;
        let (bound_ms, next_token) = self.bound(node)?;
        filter.until_ms = filter.until_ms.min(bound_ms);
        let mut items = Vec::new();
        let more_behind = scan(node, &filter, next_token, groups, self.room().items, |_, place, _, _| {
            items.push((place.clone(), ()));
            Ok(true)
        })?;
        Ok(Part { items, more_behind, ..Part::default() })
    }
}

/// What one request deals with.
pub(crate) struct Chosen {
    pub letters: Vec<DeadLetterId>,
    pub next_token: String,
}

impl Chosen {
    fn by_filter(bound_ms: InstantMs, part: Part<()>) -> Result<Self, Problem> {
        let letters = part.items.iter().map(|(place, ())| id_at(place)).collect::<Result<_, _>>()?;
        let next_token =
            part.more_behind.map_or_else(String::new, |place| format!("{bound_ms}-{}", token(INDEX, &place)));
        Ok(Self { letters, next_token })
    }
}

/// The dead letters that `request` names, or those on this node that its filter chooses next.
pub(crate) async fn choose_here<C: Changes>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &C,
) -> Result<Chosen, Problem> {
    if let Some(chosen) = request.choice().named(node)? {
        return Ok(chosen);
    }
    let (bound_ms, from) = request.choice().bound(node)?;
    let request = request.going_on(format!("{bound_ms}-{from}"));
    Chosen::by_filter(bound_ms, read_all(node, session.clone(), request).await?)
}

/// Does to each what `request` asks for, all at once, on this node. What was done before one of them was refused is done.
/// Returns the replies, and the cursor to go on from.
pub(crate) async fn change_here<C: Changes>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: C,
) -> Result<(Vec<(DeadLetterId, Reply)>, String), Problem> {
    let chosen = choose_here(node, session, &request).await?;
    let reach = request.caller_reach(session)?;
    let room = Semaphore::new(PAYLOADS_AT_ONCE_BYTES);
    let asked = chosen.letters.iter().map(async |letter| -> Result<_, Problem> {
        let ask = request.ask(node, *letter, reach)?;
        let bytes = u32::try_from(ask.payload_bytes().min(PAYLOADS_AT_ONCE_BYTES)).expect("a few MiB");
        let _room = room.acquire_many(bytes).await.expect("the semaphore is never closed");
        Ok((*letter, node.proposer.ask(node.slots().group_of(letter.task.slot()), ask).await?))
    });
    let replies = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
    Ok((replies, chosen.next_token))
}

/// The same in a cluster, each by its leader. The bound is the same for all nodes, by this one's clock.
pub(crate) async fn change_among_nodes<C: Changes>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: C,
) -> Result<(Vec<C::Answer>, String), Problem> {
    let chosen = match request.choice().named(node)? {
        Some(chosen) => chosen,
        None => {
            let (bound_ms, from) = request.choice().bound(node)?;
            let request = request.going_on(format!("{bound_ms}-{from}"));
            Chosen::by_filter(bound_ms, gather(node, session, &request).await?)?
        }
    };
    let asked = chosen.letters.iter().map(|letter| {
        let group = node.slots().group_of(letter.task.slot());
        let (node, session, request) = (node.clone(), session.clone(), request.one(*letter));
        async move { seek(&node, &session, request, group, Access::Write).await }
    });
    // Collected first: a stream over borrowed closures is not `Send`.
    let asked: Vec<_> = asked.collect();
    let answers: Vec<_> = futures::stream::iter(asked).buffered(ASKED_AT_A_TIME).collect().await;
    // What was done before one of them was refused is done.
    Ok((answers.into_iter().collect::<Result<_, _>>()?, chosen.next_token))
}

/// Shows what the filter takes, up to `limit`, with the group that holds it, until one is not taken any more. Returns behind
/// which place to go on; nothing at the end.
pub(crate) fn scan(
    node: &Node,
    filter: &Filter,
    next_token: &str,
    groups: &[GroupId],
    limit: usize,
    mut take: impl FnMut(GroupId, &Place, DeadLetterId, DeadLetterRow) -> Result<bool, StoreError>,
) -> Result<Option<Place>, Problem> {
    let from = match next_token {
        "" => filter.from_ms.to_be_bytes().to_vec(),
        token => place_behind(INDEX, token).ok_or_else(foreign_token)?,
    };
    let until = (filter.until_ms < InstantMs::MAX).then(|| filter.until_ms.to_be_bytes().to_vec());
    let lanes = groups.iter().map(|&group| {
        let prefix = match filter.reach {
            Reach::Own(owner) => Key::letter_of_client_prefix(group, owner),
            Reach::Namespace(_) => Key::dead_letter_prefix(group),
        };
        Lane { group, prefix, from: Place::new(), until: until.clone() }
    });
    // Payloads are read when it is their turn.
    let (lanes, owners) = (lanes.collect(), Some(node.proposer.slots().as_ref()));
    let mut scan = Scan::new(&node.store, Range { lanes, from, owners, with_values: false })?;
    let mut taken = 0;
    let mut last: Option<Place> = None;
    for _ in 0..LOOKED_AT_MAX {
        if taken == limit {
            break;
        }
        let Some((group, place, _)) = scan.next()? else { return Ok(None) };
        let id = id_at(&place)?;
        // It may have been replayed since its place was read.
        let row: Option<DeadLetterRow> = get_row(&node.store, &Key::dead_letter(group, id))?;
        if let Some(row) = row.filter(|row| filter.takes(id, row)) {
            if !take(group, &place, id, row)? {
                break;
            }
            taken += 1;
        }
        last = Some(place);
    }
    Ok(last)
}

fn foreign_token() -> Invalid {
    Invalid::new("next_token: is not one that an earlier page answered with")
}

fn id_at(place: &[u8]) -> Result<DeadLetterId, StoreError> {
    let parts = place.split_first_chunk::<8>().and_then(|(died, task)| Some((*died, task.try_into().ok()?)));
    let (died, task) = parts.ok_or_else(|| StoreError::damaged("a dead letter", "its key is too short"))?;
    Ok(DeadLetterId { died_ms: InstantMs::from_be_bytes(died), task: TaskId::from_stored(task) })
}

pub(crate) struct Filter {
    reach: Reach,
    from_ms: InstantMs,
    until_ms: InstantMs,
    task: Option<TaskId>,
    class: Option<FailureClass>,
    name_prefix: String,
    callback: String,
}

impl Filter {
    /// What somebody chooses, to look at it or to change it.
    pub fn new(
        node: &Node,
        session: &Session,
        message: Option<&DeadLetterFilter>,
        right: Right,
    ) -> Result<Self, Problem> {
        let empty = DeadLetterFilter::default();
        let message = message.unwrap_or(&empty);
        Ok(Self {
            reach: node.directory.scope(session, &message.client_id, right)?,
            from_ms: message.died_after_ms,
            until_ms: if message.died_before_ms == 0 { InstantMs::MAX } else { message.died_before_ms },
            task: (!message.task_id.is_empty()).then(|| message.task_id.parse()).transpose()?,
            class: failure_class_from(message.failure_class)?,
            name_prefix: message.name_prefix.clone(),
            callback: message.callback.clone(),
        })
    }

    fn takes(&self, id: DeadLetterId, row: &DeadLetterRow) -> bool {
        let name = || row.tags.as_ref().and_then(|tags| tags.name()).unwrap_or_default();
        self.reach.holds(row.owner)
            && self.task.is_none_or(|task| task == id.task)
            && (self.callback.is_empty() || url_shown(&row.policy.callback) == self.callback)
            && self.class.is_none_or(|class| class == row.failure.class)
            && (self.name_prefix.is_empty() || name().starts_with(&self.name_prefix))
    }
}

/// A dead letter that was just read; `None` when it is gone by now.
pub(crate) fn shown(
    node: &Node,
    group: GroupId,
    id: DeadLetterId,
    row: DeadLetterRow,
) -> Result<Option<DeadLetter>, StoreError> {
    let again = || get_row(&node.store, &Key::dead_letter(group, id));
    let whole = with_payload(&node.store, group, row, |row| &row.payload, again)?;
    let Some((row, payload)) = whole else { return Ok(None) };
    let DeadLetterRow {
        owner,
        client,
        policy,
        payload: _,
        tags,
        headers,
        occurrence,
        due_ms,
        attempts,
        failure,
        copy,
        ..
    } = row;
    let tags = tags.unwrap_or_default();
    Ok(Some(DeadLetter {
        dead_letter_id: id.to_string(),
        task_id: id.task.to_string(),
        client_id: client.to_string(),
        client_number: owner.client.0,
        payload,
        occurrence,
        due_ms,
        died_ms: id.died_ms,
        attempts,
        failure: Some(failure_to(&failure, id.died_ms)),
        callback: Some(&policy.callback).filter(|to| !to.is_of_client()).map(callback_shown),
        retry: Some(retry_to(&policy.retry)),
        destination: policy.dead_letter.unwrap_or_default(),
        copy: match copy {
            CopyState::None => String::new(),
            CopyState::UnderWay => "under way".into(),
            CopyState::Delivered => "delivered".into(),
            CopyState::Failed(failure) => failure.to_string(),
        },
        name: tags.name().unwrap_or_default().to_owned(),
        labels: tags.labels().iter().cloned().collect(),
        headers: headers.as_deref().map(headers_to),
    }))
}

pub(crate) fn group_of(node: &Node, id: &str) -> Result<(DeadLetterId, GroupId), Problem> {
    let id: DeadLetterId = id.parse()?;
    Ok((id, node.slots().group_of(id.task.slot())))
}

pub(crate) fn not_found(id: DeadLetterId) -> Problem {
    Problem::new(Code::NotFound, format!("dead letter {id} is not known: it never was, or was replayed or purged"))
}
