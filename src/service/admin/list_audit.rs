//! Pages of the audit log: what administrators did, and logins that were refused; the latest first.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::rows::AuditRow;
use boomerang_schema::{StoreError, codec};
use boomerang_wire::proto::{AuditEntry, ListAuditRequest, ListAuditResponse};

use super::page_limit;
use crate::audit;
use crate::audit::AuditService;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

/// Entries looked at for one page: an administrator of one namespace sees only what was done there.
const LOOKED_AT_MAX: usize = 10_000;
const ROWS_PER_READ: usize = 256;

impl Operation<AuditService> for ListAuditRequest {
    async fn here(self, service: &Arc<AuditService>, session: Arc<Session>, respond: Respond<Self>) {
        // Whoever looks sees what has happened by now, at this node.
        audit::tell(service, None).await;
        respond(blocking::in_place(|| list(&service.node, &session, &self)));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn list(node: &Node, session: &Session, request: &ListAuditRequest) -> Result<ListAuditResponse, Problem> {
    let within = session.caller.administers_within();
    let limit = page_limit(request.limit);
    let mut before = if request.before == 0 { u64::MAX } else { request.before };
    let mut entries = Vec::new();
    let mut looked_at = 0;
    while looked_at < LOOKED_AT_MAX {
        let rows = node.store.scan_state_back(&Key::audit(0), &Key::audit(before), ROWS_PER_READ)?;
        let is_last = rows.len() < ROWS_PER_READ;
        for (key, value) in rows {
            if entries.len() == limit {
                return Ok(ListAuditResponse { entries, next_before: before, ..Default::default() });
            }
            let Some((_, Parsed::Audit(number))) = parse_state(&key) else {
                return Err(StoreError::damaged("the audit log", "a key is not one of its own").into());
            };
            let row: AuditRow = codec::decode(&value)?;
            if within.is_none() || row.namespace == within {
                entries.push(shown(number, row));
            }
            before = number;
            looked_at += 1;
        }
        if is_last {
            return Ok(ListAuditResponse { entries, ..Default::default() });
        }
    }
    Ok(ListAuditResponse { entries, next_before: before, ..Default::default() })
}

fn shown(number: u64, row: AuditRow) -> AuditEntry {
    let AuditRow { at_ms, client, client_number, address, namespace: _, action, subject, note, count } = row;
    let address = address.map(|address| address.to_string()).unwrap_or_default();
    let client_number = client_number.0;
    AuditEntry { number, at_ms, client_id: client, client_number, address, action, subject, note, count }
}

#[cfg(test)]
mod tests {
    use boomerang_shard::Seen;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{ApiKeyRequest, ApiKeyRevocation, ClientRegistrationRequest, NamespaceRequest};

    use super::*;
    use crate::audit::{AuditLimits, store};
    use crate::test_util::{TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn whatever_an_administrator_does_is_an_entry() {
        let rig = TestNode::start().await;
        let admin = rig.admin();
        rig.ask(&admin, NamespaceRequest { name: "shop".into(), ..Default::default() }).await.unwrap();
        let orders =
            ClientRegistrationRequest { client_id: "orders".into(), password: "x".into(), ..Default::default() };
        rig.ask(&admin, orders.clone()).await.unwrap();
        let key = ApiKeyRequest { client_id: "orders".into(), ..Default::default() };
        let key_id = rig.ask(&admin, key).await.unwrap().key_id;
        rig.ask(&admin, ApiKeyRevocation { key_id: key_id.clone() }).await.unwrap();
        // What was refused was not done.
        rig.refusal(&admin, ApiKeyRevocation { key_id }).await;
        rig.ask(&rig.admin_of("shop"), ClientRegistrationRequest { client_id: "till".into(), ..orders }).await.unwrap();

        let list = async |session: &Arc<Session>, request: ListAuditRequest| rig.ask(session, request).await.unwrap();
        let all = list(&admin, ListAuditRequest::default()).await;
        let actions: Vec<_> = all.entries.iter().map(|entry| (entry.number, entry.action.as_str())).collect();
        let expected = [
            (5, "client.register"),
            (4, "key.revoke"),
            (3, "key.create"),
            (2, "client.register"),
            (1, "namespace.put"),
        ];
        assert_eq!((actions, all.next_before), (expected.to_vec(), 0));
        let entry = &all.entries[3];
        assert_eq!((entry.client_id.as_str(), entry.subject.as_str()), ("admin", "orders"));
        assert_eq!((entry.note.as_str(), entry.address.as_str()), ("producer@default", "127.0.0.1"));

        let page = list(&admin, ListAuditRequest { limit: 2, ..Default::default() }).await;
        assert_eq!((page.entries.len(), page.next_before), (2, 4));
        let rest = list(&admin, ListAuditRequest { before: page.next_before, ..Default::default() }).await;
        assert_eq!((rest.entries.len(), rest.next_before), (3, 0));
        let of_shop = list(&rig.admin_of("shop"), ListAuditRequest::default()).await;
        assert_eq!(of_shop.entries.iter().map(|entry| &*entry.subject).collect::<Vec<_>>(), ["till"]);
        let refusal = rig.refusal(&rig.client(), ListAuditRequest::default()).await;
        check("a client", &refusal, Code::Unauthorized, "administrator");
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_push_out_each_other_and_nothing_else() {
        let rig = TestNode::start().await;
        let shop = || NamespaceRequest { name: "shop".into(), ..Default::default() };
        let limits = AuditLimits { refused_max: 2, ..AuditLimits::default() };
        rig.ask(&rig.admin(), shop()).await.unwrap();
        for round in 0..3 {
            for address in 0..5 {
                let now_ms = rig.node.clock.now_ms() + u64::from(address);
                rig.service.login.audit.buffer.login_refused([10, 0, round, address].into(), "\x1b[2J", now_ms);
            }
            // Those of this round are there when the next one is stored.
            audit::tell(&rig.service.login.audit, Some(limits)).await;
            rig.ask(&rig.admin(), shop()).await.unwrap();
        }
        audit::tell(&rig.service.login.audit, Some(limits)).await;
        let entries = rig.ask(&rig.admin(), ListAuditRequest::default()).await.unwrap().entries;
        let refused: Vec<_> = entries.iter().filter(|entry| entry.action == "login.refused").collect();
        assert_eq!((entries.len(), refused.len()), (4 + 2, 2));
        let shown = refused.iter().map(|entry| (entry.address.as_str(), entry.client_id.as_str()));
        assert_eq!(
            shown.collect::<Vec<_>>(),
            [("10.0.2.4", ""), ("10.0.2.3", "")],
            "the latest, and no stranger's text"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_old_is_forgotten() {
        let rig = TestNode::start().await;
        for name in ["a", "b", "c"] {
            rig.ask(&rig.admin(), NamespaceRequest { name: name.into(), ..Default::default() }).await.unwrap();
        }
        store(&rig.node, Seen { forget_before: 3, ..Default::default() }).await.unwrap();
        let left = rig.ask(&rig.admin(), ListAuditRequest::default()).await.unwrap().entries;
        assert_eq!(left.iter().map(|entry| entry.number).collect::<Vec<_>>(), [3]);
    }
}
