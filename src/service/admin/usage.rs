//! Shows how much there is of somebody, and how much there may be.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_schema::codec;
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::rows::ClientRow;
use boomerang_task::{ClientId, NamespaceId, Owner, Reach, Right};
use boomerang_wire::proto::{Usage, UsageRequest, UsageResponse};

use super::page;
use super::put_quota::quota_to;
use crate::admin::AdminService;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::quotas::load;
use crate::quotas::messages::Load;

const CLIENTS_MAX: usize = 1_000;
/// All nodes look at so many in each of their shards before anybody else has a turn.
const COUNTED_AT_ONCE: usize = 64;

impl Operation<AdminService> for UsageRequest {
    async fn here(self, service: &Arc<AdminService>, session: Arc<Session>, respond: Respond<Self>) {
        let service = service.clone();
        // All nodes are asked, and what this connection asks for next does not wait for them.
        tokio::spawn(async move { respond(usage(&service, &session, self).await) });
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        if self.each { frame_bytes_max } else { 0 }
    }
}

async fn usage(
    service: &Arc<AdminService>,
    session: &Arc<Session>,
    request: UsageRequest,
) -> Result<UsageResponse, Problem> {
    let caller = &session.caller;
    let of = match (request.client_id.as_str(), service.node.directory.scope(session, &request.client_id, Right::See)?)
    {
        ("", _) | (_, Reach::Namespace(_)) => (caller.client.to_string(), caller.owner),
        (name, Reach::Own(owner)) => (name.to_owned(), owner),
    };
    let mut asked = vec![of];
    let seen = match caller.reach(Right::See) {
        Reach::Namespace(namespace) => Some(namespace),
        Reach::Own(_) => None,
    };
    if let Some(namespace) = seen {
        asked.push((String::new(), Owner::everybody_in(namespace)));
        if request.each {
            // It takes as long as a page of a list, and waits for its turn as those do.
            let admin = service.clone();
            let read = move |_: &Node, _: &Session| clients_in(&admin, namespace);
            asked.extend(service.node.read_page(session.clone(), read).await?);
        }
    }
    let owners: Vec<Owner> = asked.iter().map(|(_, of)| *of).collect();
    let mut found = Vec::with_capacity(owners.len());
    for some in owners.chunks(COUNTED_AT_ONCE) {
        found.extend(load::of_cluster(&service.node, &service.quotas, some).await.stored);
    }
    let mut shown = asked.into_iter().zip(found).map(|((client_id, of), load)| {
        let Load { amount, dead_letters, dead_letter_bytes } = load;
        Usage {
            client_id,
            tasks: amount.tasks,
            payload_bytes: amount.bytes,
            dead_letters,
            dead_letter_bytes,
            quota: Some(quota_to(service.quotas.of(of))),
        }
    });
    let client = shown.next();
    let namespace = seen.and_then(|_| shown.next());
    Ok(UsageResponse { client, namespace, clients: shown.collect(), ..Default::default() })
}

/// Those who are registered and have a role there, and those with a quota, by name.
fn clients_in(service: &AdminService, namespace: NamespaceId) -> Result<BTreeMap<String, Owner>, Problem> {
    let (mut found, mut names) = (BTreeMap::new(), BTreeMap::new());
    page(&service.node, Key::client_range(), CLIENTS_MAX, |key, value| {
        let row: ClientRow = codec::decode(value)?;
        if let Some((_, Parsed::Client(name))) = parse_state(key) {
            names.insert(row.number, name.clone());
            if !row.grants.roles_in(namespace).is_empty() {
                found.insert(name, Owner { client: row.number, namespace });
                return Ok(Some(()));
            }
        }
        Ok(None)
    })?;
    for of in service.quotas.all_in(namespace).into_iter().filter(|of| !of.is_everybody()) {
        let name = names.get(&of.client).cloned().unwrap_or_else(|| of.client.to_string());
        found.insert(name, of);
    }
    // Whoever is an administrator everywhere registers tasks only where it works.
    found.remove(ClientId::ADMIN);
    Ok(found.into_iter().take(CLIENTS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn who_may_see_how_much_there_is_of_whom() {
        let rig = TestNode::start().await;
        rig.register().await;
        let of = |client: &str| UsageRequest { client_id: client.into(), each: false };
        let own = rig.ask(&rig.client(), of("")).await.unwrap();
        assert_eq!((own.client.unwrap().tasks, own.namespace), (1, None));
        let refusal = rig.refusal(&rig.client(), of("stranger")).await;
        check("another's", &refusal, Code::Unauthorized, "registered itself");
        let crowd = rig.node.readers.crowd();
        let each = UsageRequest { each: true, ..UsageRequest::default() };
        check("busy", &rig.refusal(&rig.admin(), each.clone()).await, Code::Overloaded, "wait");
        drop(crowd);
        rig.ask(&rig.admin(), each).await.expect("there is room again");
    }
}
