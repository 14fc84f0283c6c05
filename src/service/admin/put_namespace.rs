//! Makes a namespace, or changes its note.

use std::sync::Arc;

use boomerang_shard::Act;
use boomerang_task::{Invalid, NamespaceName, Policy};
use boomerang_wire::convert::url_shown;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{NamespaceRequest, NamespaceResponse};

use super::administer;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

const NOTE_BYTES_MAX: usize = 256;
/// All of them fit into one answer.
const NAMESPACES_MAX: usize = 1_000;

impl Operation<Node> for NamespaceRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(put(node, &session, self).await);
    }
}

async fn put(node: &Node, session: &Session, request: NamespaceRequest) -> Result<NamespaceResponse, Problem> {
    let NamespaceRequest { name, note, notices } = request;
    let name: NamespaceName = name.parse()?;
    if note.len() > NOTE_BYTES_MAX {
        return Err(Invalid::new(format!("note: more than {NOTE_BYTES_MAX} bytes")).into());
    }
    let known = node.directory.namespaces()?;
    if known.len() >= NAMESPACES_MAX && !known.contains_key(&name) {
        let text =
            format!("there are {NAMESPACES_MAX} namespaces, and none can be removed; labels tell tasks apart as well");
        return Err(Problem::new(Code::LimitReached, text));
    }
    // What is wrong with them is found before anything is stored.
    let notices = notices.map(|notices| told(node, &notices)).transpose()?;
    let act = Act::PutNamespace(name.clone(), note.clone());
    administer(node, session, act, "namespace.put", &name, note).await?;
    if let Some(policy) = notices {
        let note = match &policy {
            Some(policy) => format!("to {}", url_shown(&policy.callback)),
            None => "to nobody".to_owned(),
        };
        let act = Act::PutNotices(name.clone(), policy);
        administer(node, session, act, "namespace.notices", name, note).await?;
    }
    Ok(NamespaceResponse::default())
}

/// Where operators are told of dead letters and missed occurrences, from now on; `None` is nowhere.
fn told(node: &Node, notices: &proto::Notices) -> Result<Option<Policy>, Problem> {
    let policy = node.policy_over(None, notices.callback.as_ref(), notices.retry.as_ref(), None)?;
    Ok(policy.map(|policy| Policy { retry: policy.effective_retry(node.config.callback_retry), ..policy }))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::FRAME_BYTES_MAX;
    use boomerang_wire::proto::ListNamespacesRequest;
    use prost::Message;

    use super::*;
    use crate::test_util::{DISK, TestNode, check};

    fn named(name: &str, note: &str) -> NamespaceRequest {
        NamespaceRequest { name: name.into(), note: note.into(), notices: None }
    }

    #[tokio::test(start_paused = true)]
    async fn all_namespaces_fit_into_one_answer() {
        let rig = TestNode::start().await;
        let name = |n: usize| format!("{n:0>64}");
        let note = "x".repeat(NOTE_BYTES_MAX);
        for n in 1..NAMESPACES_MAX {
            rig.ask(&rig.admin(), named(&name(n), &note)).await.unwrap();
        }
        check(
            "one more",
            &rig.refusal(&rig.admin(), named("one-more", "")).await,
            Code::LimitReached,
            "1000 namespaces",
        );
        rig.ask(&rig.admin(), named(&name(1), &note)).await.expect("it is there already");
        let answer = rig.ask(&rig.admin(), ListNamespacesRequest {}).await.unwrap();
        assert_eq!(answer.namespaces.len(), NAMESPACES_MAX);
        assert!(answer.encoded_len() < FRAME_BYTES_MAX - 1_024, "{} bytes", answer.encoded_len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_keeps_its_number() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), named("shop", "")).await.unwrap();
        rig.ask(&rig.admin(), named("other", "")).await.unwrap();
        let number = |name: &str| rig.node.directory.namespace(&name.parse().unwrap()).unwrap();
        let shop = number("shop");
        rig.ask(&rig.admin(), named("shop", "what is sold")).await.unwrap();
        assert_eq!(number("shop"), shop);
        assert_ne!(number("other"), shop);
        check("a name", &rig.refusal(&rig.admin(), named("A Shop", "")).await, Code::InvalidRequest, "namespace");
        let long = named("shop", &"x".repeat(NOTE_BYTES_MAX + 1));
        check("a long note", &rig.refusal(&rig.admin(), long).await, Code::InvalidRequest, "note");
        let refusal = rig.refusal(&rig.admin_of("shop"), named("shop", "")).await;
        check("of one namespace", &refusal, Code::Unauthorized, "all namespaces");
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_takes_nothing() {
        let rig = TestNode::start().await;
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.admin(), named("shop", "")).await, Code::Overloaded, DISK);
        rig.let_disk_be();
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.admin(), named("shop", "")).await, Code::MaybeDone, "may have been");
    }
}
