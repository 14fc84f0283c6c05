//! Lists the audit log, newest first. The log records administrative changes and rejected logins.

use boomerang_schema::rows::AuditRow;
use boomerang_schema::table;
use boomerang_wire::proto::{AuditEntry, ListAuditRequest, ListAuditResponse};

use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::problem::Problem;
use crate::{Service, audit};

/// Maximum entries scanned for one page. A namespace administrator sees only that namespace's
/// entries, so a page may skip many.
const SCANNED_ROWS_MAX: usize = 10_000;
const ROWS_PER_READ: usize = 256;

pub(crate) async fn list(
    service: &Service,
    session: &Session,
    request: ListAuditRequest,
) -> Result<ListAuditResponse, Problem> {
    // Flush this node's audit buffer first, so that the page includes its latest entries.
    audit::flush(&service.login.audit, None).await;
    let read = || read_page(&service.node, session, &request);
    service.node.read_record(session.caller.holder(), read).await
}

fn read_page(
    node: &Node,
    session: &Session,
    request: &ListAuditRequest,
) -> Result<ListAuditResponse, Problem> {
    let admin_namespace = session.caller.admin_namespace();
    let limit = page_limit(request.limit);
    let mut before = match request.next_token.as_str() {
        "" => u64::MAX,
        token => token
            .parse()
            .map_err(|_| Problem::invalid("next_token", "must come from a previous page"))?,
    };
    let mut entries = Vec::new();
    let mut scanned = 0;
    let mut range = table::Audit::range().below(before);
    while scanned < SCANNED_ROWS_MAX {
        for (table::Audit { number }, row) in range.scan_back(&node.store, ROWS_PER_READ)? {
            if entries.len() == limit {
                return Ok(ListAuditResponse {
                    entries,
                    next_token: before.to_string(),
                    ..Default::default()
                });
            }
            if admin_namespace.is_none() || row.namespace == admin_namespace {
                entries.push(to_proto(number, row));
            }
            before = number;
            scanned += 1;
        }
        if range.is_empty() {
            return Ok(ListAuditResponse { entries, ..Default::default() });
        }
    }
    Ok(ListAuditResponse { entries, next_token: before.to_string(), ..Default::default() })
}

fn to_proto(number: u64, row: AuditRow) -> AuditEntry {
    let AuditRow {
        at_ms,
        client,
        client_number,
        address,
        namespace: _,
        action,
        subject,
        note,
        count,
    } = row;
    let address = address.map(|address| address.to_string()).unwrap_or_default();
    let client_number = client_number.0;
    AuditEntry {
        number,
        at_ms,
        client_id: client,
        client_number,
        address,
        action,
        subject,
        note,
        count,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_shard::AuditBatch;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{
        ClientRegistrationRequest, CreateApiKeyRequest, PutNamespaceRequest, RevokeApiKeyRequest,
    };

    use super::*;
    use crate::audit::{AuditLimits, store};
    use crate::test_util::{TestNode, assert_problem};

    #[tokio::test(start_paused = true)]
    async fn admin_changes_are_audited() {
        let fixture = TestNode::start().await;
        let admin = fixture.admin();
        fixture
            .call(&admin, PutNamespaceRequest { name: "shop".into(), ..Default::default() })
            .await
            .unwrap();
        let orders = ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "x".into(),
            ..Default::default()
        };
        fixture.call(&admin, orders.clone()).await.unwrap();
        let key = CreateApiKeyRequest { client_id: "orders".into(), ..Default::default() };
        let key_id = fixture.call(&admin, key).await.unwrap().key_id;
        fixture.call(&admin, RevokeApiKeyRequest { key_id: key_id.clone() }).await.unwrap();
        // A rejected request leaves no entry.
        fixture.expect_rejection(&admin, RevokeApiKeyRequest { key_id }).await;
        fixture
            .call(
                &fixture.admin_of("shop"),
                ClientRegistrationRequest { client_id: "till".into(), ..orders },
            )
            .await
            .unwrap();

        let list = async |session: &Arc<Session>, request: ListAuditRequest| {
            fixture.call(session, request).await.unwrap()
        };
        let all = list(&admin, ListAuditRequest::default()).await;
        let actions: Vec<_> =
            all.entries.iter().map(|entry| (entry.number, entry.action.as_str())).collect();
        let expected = [
            (5, "client.register"),
            (4, "key.revoke"),
            (3, "key.create"),
            (2, "client.register"),
            (1, "namespace.put"),
        ];
        assert_eq!((actions, &*all.next_token), (expected.to_vec(), ""));
        let entry = &all.entries[3];
        assert_eq!((entry.client_id.as_str(), entry.subject.as_str()), ("admin", "orders"));
        assert_eq!(
            (entry.note.as_str(), entry.address.as_str()),
            ("producer@default", "127.0.0.1")
        );

        let page = list(&admin, ListAuditRequest { limit: 2, ..Default::default() }).await;
        assert_eq!((page.entries.len(), &*page.next_token), (2, "4"));
        let rest =
            list(&admin, ListAuditRequest { next_token: page.next_token, ..Default::default() })
                .await;
        assert_eq!((rest.entries.len(), &*rest.next_token), (3, ""));
        let shop_page = list(&fixture.admin_of("shop"), ListAuditRequest::default()).await;
        assert_eq!(
            shop_page.entries.iter().map(|entry| &*entry.subject).collect::<Vec<_>>(),
            ["till"]
        );
        let rejection =
            fixture.expect_rejection(&fixture.client(), ListAuditRequest::default()).await;
        assert_problem("non-admin caller", &rejection, Code::Unauthorized, "administrator");
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_logins_evict_only_other_rejected_logins() {
        let fixture = TestNode::start().await;
        let shop = || PutNamespaceRequest { name: "shop".into(), ..Default::default() };
        let limits = AuditLimits { rejected_logins_max: 2, ..boomerang_base::flags::defaults() };
        fixture.call(&fixture.admin(), shop()).await.unwrap();
        for round in 0..3 {
            for address in 0..5 {
                let now_ms = fixture.node.clock.now_ms() + u64::from(address);
                fixture.service.login.audit.buffer.record_rejected_login(
                    [10, 0, round, address].into(),
                    "\x1b[2J",
                    now_ms,
                );
            }
            // A flush prunes only entries that are already stored, so this round's entries are
            // pruned by the next flush.
            audit::flush(&fixture.service.login.audit, Some(limits)).await;
            fixture.call(&fixture.admin(), shop()).await.unwrap();
        }
        audit::flush(&fixture.service.login.audit, Some(limits)).await;
        let entries =
            fixture.call(&fixture.admin(), ListAuditRequest::default()).await.unwrap().entries;
        let rejected: Vec<_> =
            entries.iter().filter(|entry| entry.action == "login.refused").collect();
        assert_eq!((entries.len(), rejected.len()), (4 + 2, 2));
        let logins =
            rejected.iter().map(|entry| (entry.address.as_str(), entry.client_id.as_str()));
        assert_eq!(
            logins.collect::<Vec<_>>(),
            [("10.0.2.4", ""), ("10.0.2.3", "")],
            "only the latest entries should remain, without the invalid client name"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn old_entries_are_pruned() {
        let fixture = TestNode::start().await;
        for name in ["a", "b", "c"] {
            fixture
                .call(
                    &fixture.admin(),
                    PutNamespaceRequest { name: name.into(), ..Default::default() },
                )
                .await
                .unwrap();
        }
        store(&fixture.node, AuditBatch { prune_before: 3, ..Default::default() }).await.unwrap();
        let remaining =
            fixture.call(&fixture.admin(), ListAuditRequest::default()).await.unwrap().entries;
        assert_eq!(remaining.iter().map(|entry| entry.number).collect::<Vec<_>>(), [3]);
    }
}
