//! Slots on their way from one shard to another, until all shards have equal shares.
//!
//! Group 0 says how many shards there are to be, who owns which slots, and which are on their way. The node that leads it sees
//! to it, one move at a time: it asks the leaders of the two shards for one step after the other (see
//! `shard::slots`), and notes in group 0 how far it is. Whoever leads group 0 next goes on from there, and asks once more for
//! what was asked already. Nothing is kept here.
//!
//! Between two moves it rests for as long as the last one took: a list that is read meanwhile is only whole while no slot is on its
//! way.
//!
//! - [`steps`]: the steps of one move, whoever is asked for them
//! - [`leaders`]: asks the leader of a shard, wherever that is; [`local`]: does what is asked, and reads what lies in slots

pub mod leaders;
pub mod local;
pub mod steps;

use std::time::Duration;

use boomerang_dispatch::propose::Ask;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::SlotsRow;
use boomerang_shard::{Map, MapStep, Reply, Request};
use boomerang_task::{GroupId, SlotMove, SlotSet};
use leaders::Everywhere;
use steps::{bring_over, clear, is_ready};
use tokio::time::{Instant, timeout};

/// What is under way is looked for this often, besides when something has changed.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After somebody could not be asked.
const AGAIN_AFTER: Duration = Duration::from_millis(200);
/// How long it may go on before an operator hears of it, and again.
const SAY_AFTER: Duration = Duration::from_secs(10);
/// Slots that move at a time: a sixty-fourth of all that the cluster holds is nobody's for a moment.
const SLOTS_AT_ONCE: usize = 64;

/// Does what there is to do whenever this node leads group 0, for as long as it runs.
pub async fn run(leaders: Everywhere) {
    let mut changes = leaders.here().proposer.slots().changes();
    let mut fails_since: Option<Instant> = None;
    let mut said_at = Instant::now();
    loop {
        changes.mark_unchanged();
        let begun = Instant::now();
        match next(&leaders).await {
            Ok(true) => {
                fails_since = None;
                tokio::time::sleep(begun.elapsed()).await;
            }
            Ok(false) => {
                fails_since = None;
                let _ = timeout(LOOK_EVERY, changes.changed()).await;
            }
            Err(why) => {
                let since = *fails_since.get_or_insert(begun);
                if since.elapsed() >= SAY_AFTER && said_at.elapsed() >= SAY_AFTER {
                    said_at = Instant::now();
                    let stuck = since.elapsed();
                    tracing::warn!(why, ?stuck, "slots are on their way and do not get there; what lies in them waits");
                } else {
                    tracing::debug!(why, "slots do not move now; trying again");
                }
                tokio::time::sleep(AGAIN_AFTER).await;
            }
        }
    }
}

/// Whether anything was done.
async fn next(leaders: &Everywhere) -> Result<bool, String> {
    let here = leaders.here();
    let group = here.groups.get(GroupId::CLUSTER);
    if group.is_none_or(|group| group.leads(Duration::ZERO).is_none()) {
        return Ok(false);
    }
    // What an earlier leader noted may not be applied yet. Then group 0 refuses what is made of this.
    let stored: Option<SlotsRow> = get_row(&here.store, &Key::slots()).map_err(|error| error.to_string())?;
    let Some(row) = stored else { return Ok(false) };
    let began_with = here.proposer.slots().began_with();
    let note = async |step| {
        let asked = Ask::Plain(Request::Map(Box::new(Map { began_with, step })));
        here.proposer.ask(GroupId::CLUSTER, asked).await.map_err(|refused| refused.to_string())
    };
    match row.moving.clone() {
        Some(moving) => {
            let SlotMove { ref slots, from, to } = moving.of;
            if !moving.has_come {
                bring_over(leaders, row.turn, began_with, &moving.of).await?;
                if note(MapStep::Come(row.turn)).await? != Reply::Stored {
                    return Err("somebody else sees to it".to_owned());
                }
                tracing::info!(slots = slots.len(), %from, %to, "slots have moved");
            }
            clear(leaders, row.turn, began_with, &moving.of).await?;
            note(MapStep::End(row.turn)).await?;
        }
        None => {
            let slots = row.slots().map_err(|error| error.to_string())?;
            let Some(next) = slots.next_move(row.shards) else { return Ok(false) };
            let slots: SlotSet = next.slots.iter().take(SLOTS_AT_ONCE).collect();
            let of = SlotMove { slots, ..next };
            is_ready(leaders, row.turn + 1, began_with, &of).await?;
            if note(MapStep::Begin(of)).await? != Reply::Stored {
                return Err("a move is under way".to_owned());
            }
        }
    }
    Ok(true)
}
