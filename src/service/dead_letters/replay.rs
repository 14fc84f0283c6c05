//! Registers dead letters again: those that are named, or some of those that a filter chooses.
//!
//! No quota refuses it: it stores nothing that was not stored before, and is how a client gets below its quota of dead letters.
//! Only what an edited payload has more than the stored one needs room.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_dispatch::propose::Ask;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_shard::Reply;
use boomerang_task::{DeadLetterId, GroupId, Reach};
use boomerang_wire::proto::{ReplayDeadLettersRequest, ReplayDeadLettersResponse, Replayed};

use super::{Changes, Choice, change_among_nodes, change_here, choose_here, group_of};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Attended, Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::quotas;
use crate::routing::leader::in_the_background;
use crate::routing::pages;
use crate::routing::pages::InParts;
use crate::scan::{Part, Room};
use crate::tasks::TaskService;

impl Operation<TaskService> for ReplayDeadLettersRequest {
    async fn here(self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        if self.dry_run {
            return respond(Box::pin(dry_run(&service.node, &session, &self)).await);
        }
        let _room = match Box::pin(room_for_edit(service, &session, &self)).await {
            Ok(room) => room,
            Err(problem) => return respond(Err(problem)),
        };
        let replayed = |(id, reply): (DeadLetterId, Reply)| {
            let task_id = match reply {
                Reply::Replayed { id } => id.to_string(),
                _ => String::new(),
            };
            Replayed { dead_letter_id: id.to_string(), task_id }
        };
        let done = change_here(&service.node, &session, self).await;
        respond(done.map(|(replies, next_token)| {
            let replayed = replies.into_iter().map(replayed).collect();
            ReplayDeadLettersResponse { replayed, next_token, ..Default::default() }
        }));
    }

    async fn among_nodes(self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            let (answers, next_token) = change_among_nodes(&other.node, &session, self).await?;
            let replayed = answers.into_iter().flat_map(|answer| answer.replayed).collect();
            Ok(ReplayDeadLettersResponse { replayed, next_token, ..Default::default() })
        };
        in_the_background(&service.node, respond, work).await;
    }

    fn part(self, service: &Arc<TaskService>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(&service.node, session, self, groups)
    }

    /// Rejects invalid options before the request is routed or split by shard.
    fn attended(self, service: &Arc<TaskService>, session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        match check_options(&service.node, session, &self) {
            Ok(()) => Err(self),
            Err(problem) => Ok(Box::pin(std::future::ready(Err(problem)))),
        }
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn check_options(node: &Node, session: &Session, request: &ReplayDeadLettersRequest) -> Result<(), Problem> {
    if let Some(payload) = &request.payload {
        if request.dead_letter_ids.len() != 1 {
            return Err(Problem::invalid("payload: goes with exactly one id"));
        }
        node.config.limits.with(session.limits).check_payload(payload.len())?;
    }
    Ok(())
}

/// A dead letter, if it exists and its owner is within `reach`.
fn within_reach(node: &Node, reach: Reach, id: DeadLetterId) -> Result<Option<DeadLetterRow>, Problem> {
    let key = Key::dead_letter(node.slots().group_of(id.task.slot()), id);
    let row: Option<DeadLetterRow> = blocking::in_place(|| get_row(&node.store, &key))?;
    Ok(row.filter(|row| reach.holds(row.owner)))
}

async fn dry_run(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &ReplayDeadLettersRequest,
) -> Result<ReplayDeadLettersResponse, Problem> {
    let reach = request.caller_reach(session)?;
    let chosen = choose_here(node, session, request).await?;
    let mut replayed = Vec::new();
    for id in chosen.letters {
        if within_reach(node, reach, id)?.is_some() {
            replayed.push(Replayed { dead_letter_id: id.to_string(), task_id: String::new() });
        }
    }
    Ok(ReplayDeadLettersResponse { replayed, next_token: chosen.next_token, ..Default::default() })
}

async fn room_for_edit(
    service: &TaskService,
    session: &Session,
    request: &ReplayDeadLettersRequest,
) -> Result<Option<quotas::Room>, Problem> {
    let (Some(payload), [id]) = (&request.payload, request.dead_letter_ids.as_slice()) else { return Ok(None) };
    let reach = request.caller_reach(session)?;
    let Some(row) = within_reach(&service.node, reach, group_of(&service.node, id)?.0)? else { return Ok(None) };
    row.policy.check_payload(payload.len())?;
    let more = payload.len().saturating_sub(row.payload.size());
    if more == 0 || service.quotas.are_none() {
        return Ok(None);
    }
    Ok(Some(service.quotas.room(&service.node, row.owner, 0, more).await.whole()?))
}

impl InParts for ReplayDeadLettersRequest {
    type Item = ();

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<()>, Problem> {
        self.choice().part(node, session, groups)
    }

    fn room(&self, _: &Node) -> Room {
        self.choice().room()
    }
}

impl Changes for ReplayDeadLettersRequest {
    fn choice(&self) -> Choice<'_> {
        let Self { dead_letter_ids: ids, filter, limit, next_token, .. } = self;
        Choice { ids, filter: filter.as_ref(), limit: *limit, next_token }
    }

    fn going_on(&self, next_token: String) -> Self {
        Self { next_token, ..self.clone() }
    }

    fn one(&self, id: DeadLetterId) -> Self {
        Self { dead_letter_ids: vec![id.to_string()], dry_run: self.dry_run, ..Default::default() }
    }

    fn caller_reach(&self, session: &Session) -> Result<Reach, Problem> {
        Ok(session.caller.reach(session.caller.right_to_change(self.payload.is_some())?))
    }

    fn ask(&self, node: &Node, letter: DeadLetterId, reach: Reach) -> Result<Ask, Problem> {
        let key = Key::dead_letter(node.slots().group_of(letter.task.slot()), letter);
        let row = blocking::in_place(|| node.store.get_state(&key))?;
        let payload_bytes = row.map_or(0, |row| row.len()) + self.payload.as_ref().map_or(0, |edited| edited.len());
        Ok(Ask::Replay { letter, reach, payload_bytes, edited: self.payload.clone() })
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::{Right, Role};
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{CallbackConfig, ClientRegistrationRequest, DeadLetterFilter, Task, callback_config};

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, Receivers, TestNode, check, in_an_hour, nobodys};

    fn replay(ids: &[&str]) -> ReplayDeadLettersRequest {
        ReplayDeadLettersRequest {
            dead_letter_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_edited_payload_must_fit_its_callback() {
        let rig = TestNode::start().await;
        rig.set_receivers(Receivers::Refuse);
        let protocol = callback_config::Protocol::Udp.into();
        let callback = Some(CallbackConfig { protocol, endpoint: "10.0.0.2:9".into(), ..Default::default() });
        rig.ask(&rig.client(), Task { delay_ms: 1, callback, ..in_an_hour() }).await.unwrap();
        let id = rig.until("it dies", async || rig.letters().await.pop()).await.dead_letter_id;
        let edited = ReplayDeadLettersRequest { payload: Some(vec![b'x'; 60_001].into()), ..replay(&[&id]) };
        check("too large", &rig.refusal(&rig.client(), edited).await, Code::InvalidRequest, "a datagram");
    }

    #[tokio::test(start_paused = true)]
    async fn operator_replays_only_the_stored_payload() {
        let rig = TestNode::start().await;
        let roles = vec!["operator".into(), "producer".into()];
        let both =
            ClientRegistrationRequest { client_id: "both".into(), password: "x".into(), roles, ..Default::default() };
        rig.ask(&rig.admin(), both).await.unwrap();
        let letter = rig.bury().await;
        let operator = rig.with_role(Role::Operator);
        let edited = ReplayDeadLettersRequest { payload: Some("x".into()), ..replay(&[&letter]) };
        check("edited", &rig.refusal(&operator, edited.clone()).await, Code::Unauthorized, "producer role");
        assert_eq!(rig.ask(&rig.session_of("both"), edited).await.unwrap().replayed[0].task_id, "");
        assert_ne!(rig.ask(&operator, replay(&[&letter])).await.unwrap().replayed[0].task_id, "");
    }

    #[tokio::test(start_paused = true)]
    async fn each_is_registered_again_once() {
        let rig = TestNode::start().await;
        let (first, second) = (rig.bury().await, rig.bury().await);
        rig.set_receivers(Receivers::Accept);
        let answer = rig.ask(&rig.client(), replay(&[&first])).await.unwrap();
        assert_eq!(answer.replayed.len(), 1);
        assert!(!answer.replayed[0].task_id.is_empty(), "{answer:?}");
        // It is not there any more; the other one is.
        let answer = rig.ask(&rig.client(), replay(&[&first, &second])).await.unwrap();
        let done: Vec<bool> = answer.replayed.iter().map(|one| !one.task_id.is_empty()).collect();
        assert_eq!(done, [false, true]);
        assert_eq!(rig.letters().await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_filter_is_worked_off_page_by_page_and_ends() {
        let rig = TestNode::start().await;
        for _ in 0..3 {
            rig.bury().await;
        }
        let mut request = ReplayDeadLettersRequest { limit: 2, ..Default::default() };
        let mut replayed = 0;
        loop {
            // The receiver refuses still: what dies again meanwhile is not part of it.
            let answer = rig.ask(&rig.client(), request.clone()).await.unwrap();
            replayed += answer.replayed.len();
            if answer.next_token.is_empty() {
                break;
            }
            request.next_token = answer.next_token;
        }
        assert_eq!(replayed, 3);
        let none = rig.ask(&rig.stranger(), ReplayDeadLettersRequest::default()).await.unwrap();
        assert_eq!(none.replayed, [], "a client chooses among its own");
    }

    /// Or a few hundred large ones would be in the memory of every replica at once.
    #[tokio::test(start_paused = true)]
    async fn whoever_replicates_it_knows_how_much_it_brings() {
        let rig = TestNode::start().await;
        let letter = rig.bury().await.parse().unwrap();
        let reach = rig.admin().caller.reach(Right::Change);
        let ask = replay(&[]).ask(&rig.node, letter, reach).unwrap();
        assert!(ask.payload_bytes() >= in_an_hour().payload.len(), "{} bytes", ask.payload_bytes());
    }

    #[tokio::test(start_paused = true)]
    async fn refusals() {
        let rig = TestNode::start().await;
        let letter = rig.bury().await;
        let strangers = rig.ask(&rig.stranger(), replay(&[&letter])).await.unwrap();
        assert_eq!(strangers.replayed[0].task_id, "", "another's is as if it were not there");
        check("no id", &rig.refusal(&rig.client(), replay(&["seven"])).await, Code::InvalidRequest, "dead_letter_id");
        let others = DeadLetterFilter { client_id: "stranger".into(), ..Default::default() };
        let others = ReplayDeadLettersRequest { filter: Some(others), ..Default::default() };
        check("others", &rig.refusal(&rig.client(), others).await, Code::Unauthorized, "registered itself");
        let foreign = ReplayDeadLettersRequest { next_token: "x".into(), ..Default::default() };
        check("a cursor", &rig.refusal(&rig.client(), foreign).await, Code::InvalidRequest, "next_token");
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.client(), replay(&[&letter])).await, Code::Overloaded, DISK);
        let rig = rig.with_another_node();
        let elsewhere = format!("{}@7", nobodys(ELSEWHERE));
        check("elsewhere", &rig.refusal(&rig.client(), replay(&[&elsewhere])).await, Code::NotLeader, "shard 1");
        check("a part", &rig.refusal(&rig.client(), replay(&[])).await, Code::NotLeader, "would not be complete");
    }

    #[tokio::test(start_paused = true)]
    async fn on_a_disk_that_hangs_nobody_knows() {
        let rig = TestNode::start().await;
        let letter = rig.bury().await;
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), replay(&[&letter])).await, Code::MaybeDone, "may have been");
    }
}
