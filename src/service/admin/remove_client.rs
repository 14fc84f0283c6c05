//! Removes a client and its keys. Its tasks are kept or cancelled, as whoever asks says.
//!
//! To cancel them, the client first loses its roles, so that no more tasks come; one request cancels some thousands, and the
//! client goes with the last of them. So it can be asked for again after any failure. An administrator of one namespace deals
//! with the tasks there: what the client has left in others, where it has no role any more, stays, and is not counted.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ClientRow;
use boomerang_shard::{Act, PutClient};
use boomerang_task::{ClientId, ClientLimits, ClientNumber, Grants, GroupId, NamespaceId, Owner, Roles, TaskId};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{CancellationBatch, ClientDeregistrationRequest, ClientDeregistrationResponse};
use boomerang_wire::routing::CANCELLATIONS_MAX;

use super::{administer, client_within};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::erased::call;
use crate::routing::pages;
use crate::routing::pages::{InParts, gather, read_all};
use crate::scan::{Lane, Part, Place, Range, Room, Scan};

impl Operation<Node> for ClientDeregistrationRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        // Rare, and large: not a part of what each connection keeps.
        respond(Box::pin(remove(node, &session, self)).await);
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }
}

/// The places of the client's tasks in the namespaces that whoever asks administers. The client is named by its number: a node that follows group 0
/// may not know its name yet.
impl InParts for ClientDeregistrationRequest {
    type Item = ();

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<()>, Problem> {
        let client: ClientNumber = self.client_id.parse()?;
        let place = |namespace: u32| namespace.to_be_bytes().to_vec();
        let (from, until) = match session.caller.administers_within() {
            Some(NamespaceId(namespace)) => (place(namespace), namespace.checked_add(1).map(place)),
            None => (Place::new(), None),
        };
        let lanes = groups.iter().map(|&group| {
            let prefix = Key::by_client_everywhere_prefix(group, client);
            Lane { group, prefix, from: from.clone(), until: until.clone() }
        });
        let (lanes, owners) = (lanes.collect(), Some(node.proposer.slots().as_ref()));
        let mut scan = Scan::new(&node.store, Range { lanes, from: Place::new(), owners, with_values: false })?;
        let mut part = Part::default();
        while part.items.len() < CANCELLATIONS_MAX {
            let Some((_, place, _)) = scan.next()? else { return Ok(Part { more_behind: None, ..part }) };
            part.items.push((place.clone(), ()));
            part.more_behind = Some(place);
        }
        Ok(part)
    }

    fn room(&self, _: &Node) -> Room {
        Room { items: CANCELLATIONS_MAX, bytes: usize::MAX }
    }
}

async fn remove(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: ClientDeregistrationRequest,
) -> Result<ClientDeregistrationResponse, Problem> {
    let client: ClientId = request.client_id.parse()?;
    if client.as_str() == ClientId::ADMIN {
        return Err(Problem::invalid("client_id: 'admin' cannot be removed"));
    }
    let tasks =
        Tasks::try_from(request.tasks).map_err(|_| Problem::invalid("tasks: is none of ASK, KEEP and CANCEL"))?;
    let row = client_within(node, session, &client)?;
    let number = row.number;
    if tasks == Tasks::Cancel && row.grants != Grants::default() {
        bar(node, session, client.clone(), row).await?;
    }
    let of_number = ClientDeregistrationRequest { client_id: number.to_string(), ..Default::default() };
    let found = match node.router.is_alone() {
        true => read_all(node, session.clone(), of_number).await?,
        false => gather(node, session, &of_number).await?,
    };
    let (count, more) = (found.items.len() as u64, found.more_behind.is_some());
    let note = match tasks {
        Tasks::Ask if count > 0 => {
            let at_least = if more { "at least " } else { "" };
            let text = format!("client '{client}' has {at_least}{count} tasks: say whether they are kept or cancelled");
            return Err(Problem::new(Code::Conflict, text));
        }
        Tasks::Ask => String::new(),
        Tasks::Keep => format!("{count}{} tasks kept, of client {number}", if more { " and more" } else { "" }),
        Tasks::Cancel => {
            let found = found.items.iter().map(|(place, ())| task_at(place)).collect::<Result<_, _>>()?;
            cancel(node, &client, number, found).await?;
            format!("{count} tasks cancelled")
        }
    };
    let answer = ClientDeregistrationResponse { tasks: count, more, client_number: number.0, ..Default::default() };
    if !(more && tasks == Tasks::Cancel) {
        administer(node, session, Act::RemoveClient(client.clone(), number), "client.remove", client, note).await?;
    }
    Ok(answer)
}

/// It keeps its name, and may do nothing any more.
async fn bar(node: &Node, session: &Session, client: ClientId, row: ClientRow) -> Result<(), Problem> {
    let ClientRow { password_hash, policy, limits, .. } = row;
    let put =
        PutClient { client: client.clone(), password_hash, grants: Grants::default(), policy, limits, first: None };
    let note = "no role any more; its tasks are being cancelled";
    administer(node, session, Act::PutClient(put), "client.register", client, note).await
}

/// As if the client did it.
async fn cancel(
    node: &Arc<Node>,
    client: &ClientId,
    number: ClientNumber,
    tasks: Vec<(NamespaceId, TaskId)>,
) -> Result<(), Problem> {
    let mut by_namespace: BTreeMap<NamespaceId, Vec<String>> = BTreeMap::new();
    for (namespace, id) in tasks {
        by_namespace.entry(namespace).or_default().push(id.to_string());
    }
    for (namespace, task_ids) in by_namespace {
        let owner = Owner { client: number, namespace };
        let session = Session::of_client(client.clone(), owner, Roles::ALL, ClientLimits::default());
        for one in call(node, Arc::new(session), CancellationBatch { task_ids }).await?.responses {
            match Problem::unless_done(one) {
                // It has ended by itself, or does so with the attempt that is out.
                Err(Problem { code: Code::NotFound | Code::TooLate, .. }) | Ok(_) => {}
                Err(problem) => {
                    let text =
                        format!("the client is still there, without a role, for one of its tasks is: {}", problem.text);
                    return Err(Problem { text, ..problem });
                }
            }
        }
    }
    Ok(())
}

/// Of an index by client, whose places begin with the namespace.
fn task_at(place: &[u8]) -> Result<(NamespaceId, TaskId), StoreError> {
    let parts = place.split_first_chunk::<4>().zip(place.last_chunk::<16>());
    let ((namespace, _), id) = parts.ok_or_else(|| StoreError::damaged("a client's timeline", "a key is too short"))?;
    Ok((NamespaceId(u32::from_be_bytes(*namespace)), TaskId::from_stored(*id)))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{ClientRegistrationRequest, GetTaskRequest, ListTasksRequest, NamespaceRequest};

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, TestNode, check, in_an_hour, nobodys};

    fn remove(client_id: &str, tasks: Tasks) -> ClientDeregistrationRequest {
        ClientDeregistrationRequest { client_id: client_id.into(), tasks: tasks.into() }
    }

    fn orders() -> ClientRegistrationRequest {
        ClientRegistrationRequest { client_id: "orders".into(), password: "x".into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn an_administrator_removes_clients_but_not_the_first_administrator() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), orders()).await.unwrap();
        let ask = |name| remove(name, Tasks::Ask);
        check("a client", &rig.refusal(&rig.client(), ask("orders")).await, Code::Unauthorized, "administrator");
        rig.ask(&rig.admin(), ask("orders")).await.unwrap();
        check("twice", &rig.refusal(&rig.admin(), ask("orders")).await, Code::NotFound, "'orders' is not known");
        check("admin", &rig.refusal(&rig.admin(), ask("admin")).await, Code::InvalidRequest, "cannot be removed");
        check("no name", &rig.refusal(&rig.admin(), ask("")).await, Code::InvalidRequest, "client_id");
    }

    #[tokio::test(start_paused = true)]
    async fn what_becomes_of_its_tasks_has_to_be_said() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), orders()).await.unwrap();
        let first = rig.session_of("orders");
        let mut ids = Vec::new();
        for _ in 0..3 {
            ids.push(rig.ask(&first, in_an_hour()).await.unwrap().task_id);
        }
        let refusal = rig.refusal(&rig.admin(), remove("orders", Tasks::Ask)).await;
        check("not said", &refusal, Code::Conflict, "'orders' has 3 tasks");
        let kept = rig.ask(&rig.admin(), remove("orders", Tasks::Keep)).await.unwrap();
        assert_eq!((kept.tasks, kept.more), (3, false));

        // Another client of that name has nothing of it.
        rig.ask(&rig.admin(), orders()).await.unwrap();
        let second = rig.session_of("orders");
        assert_ne!(second.caller.owner, first.caller.owner);
        let get = |id: &String| GetTaskRequest { task_id: id.clone(), history: false, ..Default::default() };
        check("inherited", &rig.refusal(&second, get(&ids[0])).await, Code::NotFound, "is not known");
        let old = format!("#{}", kept.client_number);
        let left = ListTasksRequest { client_id: old, ..Default::default() };
        assert_eq!(rig.ask(&rig.admin(), left).await.unwrap().tasks.len(), 3, "an administrator finds what is left");

        let id = rig.ask(&second, in_an_hour()).await.unwrap().task_id;
        let cancelled = rig.ask(&rig.admin(), remove("orders", Tasks::Cancel)).await.unwrap();
        assert_eq!((cancelled.tasks, cancelled.more), (1, false));
        check("cancelled", &rig.refusal(&rig.admin(), get(&id)).await, Code::NotFound, "is not known");
        rig.ask(&rig.admin(), get(&ids[0])).await.expect("what was kept is another client's");
    }

    #[tokio::test(start_paused = true)]
    async fn an_administrator_of_one_namespace_cancels_nothing_elsewhere() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), NamespaceRequest { name: "shop".into(), ..Default::default() }).await.unwrap();
        rig.ask(&rig.admin(), orders()).await.unwrap();
        let elsewhere = rig.ask(&rig.session_of("orders"), in_an_hour()).await.unwrap().task_id;
        // From now on it works in the other namespace only.
        let moved = ClientRegistrationRequest { roles: vec!["producer@shop".into()], ..orders() };
        rig.ask(&rig.admin(), moved).await.unwrap();
        let answer = rig.ask(&rig.admin_of("shop"), remove("orders", Tasks::Cancel)).await.unwrap();
        assert_eq!(answer.tasks, 0, "nor does it hear of them");
        rig.ask(&rig.admin(), GetTaskRequest { task_id: elsewhere, history: false, ..Default::default() })
            .await
            .expect("it is still there");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_stays_until_all_its_tasks_are_cancelled() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), orders()).await.unwrap();
        let id = rig.ask(&rig.session_of("orders"), in_an_hour()).await.unwrap().task_id;
        let number = rig.session_of("orders").caller.owner.client;
        let mut places = vec![(NamespaceId::DEFAULT, id.parse().unwrap())];
        cancel(&rig.node, &"orders".parse().unwrap(), number, places.clone()).await.unwrap();
        cancel(&rig.node, &"orders".parse().unwrap(), number, places.clone()).await.expect("they have ended");
        let rig = rig.with_another_node();
        places.push((NamespaceId::DEFAULT, nobodys(ELSEWHERE).parse().unwrap()));
        let problem = cancel(&rig.node, &"orders".parse().unwrap(), number, places).await.unwrap_err();
        check("nobody leads its shard", &problem, Code::NotLeader, "is still there");
    }

    #[tokio::test(start_paused = true)]
    async fn full_and_hanging_disks_are_told_apart() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), orders()).await.unwrap();
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.admin(), remove("orders", Tasks::Ask)).await, Code::Overloaded, DISK);
        rig.let_disk_be();
        rig.hang_disk();
        let refusal = rig.refusal(&rig.admin(), remove("orders", Tasks::Ask)).await;
        check("hangs", &refusal, Code::MaybeDone, "may have been");
    }
}
