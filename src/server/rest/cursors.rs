//! Page cursors that are bound to their filter.
//!
//! The service's page token is only a position in an index. If it were used with a different
//! filter, the list would silently omit the items before that position. A cursor therefore has two
//! parts: a hash of the filter, then the token. This catches mistakes, not forgery. A forged cursor
//! is harmless, because no position reveals more than the caller may read.

use boomerang_wire::operations::Request as Operation;
use boomerang_wire::proto;
use data_encoding::HEXLOWER;
use prost::Message;
use sha2::{Digest, Sha256};

use super::auth::caller::HttpCaller;
use super::error::Failure;

const HASH_BYTES: usize = 4;

/// A request for one page of the items that match a filter.
pub trait Paged: Operation + Message {
    /// Encodes the request without its token and page size, which may differ between pages.
    fn filter(&self) -> Vec<u8>;
    fn token(&mut self) -> &mut String;
    fn next_token(response: &mut Self::Response) -> &mut String;
}

macro_rules! paged {
    ($($request:ident),+) => {$(
        impl Paged for proto::$request {
            fn filter(&self) -> Vec<u8> {
                let mut filter = self.clone();
                filter.limit = 0;
                filter.next_token = String::new();
                filter.encode_to_vec()
            }

            fn token(&mut self) -> &mut String {
                &mut self.next_token
            }

            fn next_token(response: &mut Self::Response) -> &mut String {
                &mut response.next_token
            }
        }
    )+};
}

paged!(ListTasksRequest, ListLabelsRequest, ListApiKeysRequest, ListWorkersRequest);
paged!(ListDeadLettersRequest, ReplayDeadLettersRequest, PurgeDeadLettersRequest);
paged!(
    ListJobsRequest,
    ListWorkflowsRequest,
    ListRunsRequest,
    ListRunStepsRequest,
    GetRunHistoryRequest
);

impl HttpCaller {
    /// Returns the hash of the namespace and the request's filter, which prefixes every cursor.
    pub fn cursor_prefix(&self, request: &impl Paged) -> String {
        let digest = Sha256::new()
            .chain_update(self.namespace().0.to_be_bytes())
            .chain_update(request.filter());
        HEXLOWER.encode(&digest.finalize()[..HASH_BYTES])
    }

    /// Like [`HttpCaller::call`], but converts the request's cursor to a page token and the
    /// response's token to a cursor.
    pub async fn call_paged<P: Paged>(&self, mut request: P) -> Result<P::Response, Failure> {
        let hash = self.cursor_prefix(&request);
        let cursor = request.token();
        if !cursor.is_empty() {
            let mismatch =
                || Failure::invalid("cursor: must come from a previous page with the same filter");
            *cursor = cursor.strip_prefix(&hash).ok_or_else(mismatch)?.to_owned();
        }
        let mut response = self.call(request).await?;
        let next = P::next_token(&mut response);
        if !next.is_empty() {
            next.insert_str(0, &hash);
        }
        Ok(response)
    }
}
