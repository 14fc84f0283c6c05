//! Cursors that are bound to their filter. The token of an operation is only a place in an index: with another filter, a list would
//! silently lack what lies before it. So a cursor is the token behind a hash of the filter. That guards against mistakes, not against
//! forgery: no place shows anybody more than they may see.

use std::collections::{BTreeMap, HashMap};

use boomerang_wire::operations::Request as Operation;
use boomerang_wire::proto;
use data_encoding::HEXLOWER;
use prost::Message;
use sha2::{Digest, Sha256};

use super::auth::caller::HttpCaller;
use super::error::Failure;

const HASH_BYTES: usize = 4;

/// A request for one page of what a filter names.
pub trait Paged: Operation + Message {
    /// The encoded request without its token and its page size, which may differ from page to page.
    fn filter(&self) -> Vec<u8>;
    fn token(&mut self) -> &mut String;
    fn next_token(answer: &mut Self::Answer) -> &mut String;
}

macro_rules! paged {
    ($($request:ident),+) => {$(
        impl Paged for proto::$request {
            fn filter(&self) -> Vec<u8> {
                let mut filter = self.clone();
                (filter.limit, filter.next_token) = (0, String::new());
                filter.encode_to_vec()
            }

            fn token(&mut self) -> &mut String {
                &mut self.next_token
            }

            fn next_token(answer: &mut Self::Answer) -> &mut String {
                &mut answer.next_token
            }
        }
    )+};
}

paged!(ListTasksRequest, ListLabelsRequest, ListApiKeysRequest, ListWorkersRequest);
paged!(ListDeadLettersRequest, ReplayDeadLettersRequest, PurgeDeadLettersRequest);
paged!(ListWorkflowsRequest, ListWorkflowRunsRequest, ListWorkflowStepsRequest, WorkflowHistoryRequest);

impl Paged for proto::ListJobsRequest {
    fn filter(&self) -> Vec<u8> {
        // A hash map is encoded in another order each time.
        let labels: BTreeMap<_, _> = self.labels.iter().collect();
        let rest = Self { limit: 0, next_token: String::new(), labels: HashMap::new(), ..self.clone() };
        [rest.encode_to_vec(), serde_json::to_vec(&labels).expect("it is made of texts")].concat()
    }

    fn token(&mut self) -> &mut String {
        &mut self.next_token
    }

    fn next_token(answer: &mut Self::Answer) -> &mut String {
        &mut answer.next_token
    }
}

impl HttpCaller {
    /// What all cursors of this request's filter begin with.
    pub fn cursor_prefix(&self, request: &impl Paged) -> String {
        let digest = Sha256::new().chain_update(self.namespace().0.to_be_bytes()).chain_update(request.filter());
        HEXLOWER.encode(&digest.finalize()[..HASH_BYTES])
    }

    /// Like [`HttpCaller::ask`], with cursors in place of the tokens of request and answer.
    pub async fn ask_for_page<P: Paged>(&self, mut request: P) -> Result<P::Answer, Failure> {
        let hash = self.cursor_prefix(&request);
        let cursor = request.token();
        if !cursor.is_empty() {
            let foreign = || Failure::invalid("cursor: is not one that an earlier page with this filter answered with");
            *cursor = cursor.strip_prefix(&hash).ok_or_else(foreign)?.to_owned();
        }
        let mut answer = self.ask(request).await?;
        let next = P::next_token(&mut answer);
        if !next.is_empty() {
            next.insert_str(0, &hash);
        }
        Ok(answer)
    }
}
