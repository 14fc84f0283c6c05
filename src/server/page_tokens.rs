//! Binds page tokens to their filter, in the same way for REST, gRPC and TCP.
//!
//! The service's page token is only a position in an index. If it were used with a different
//! filter, the list would silently omit the items before that position. The token that a client
//! sees therefore starts with a hash of the filter. This catches mistakes, not forgery. A forged
//! token is harmless, because no position reveals more than the caller may read.
//!
//! Clients of the original protocol get bare positions, because their time filters are relative and
//! so differ between pages.

use std::mem::take;

use boomerang_service::auth::sessions::Session;
use boomerang_service::problem::Problem;
use boomerang_wire::proto::boomerang_envelope::Payload;
use prost::Message;
use sha2::{Digest, Sha256};

macro_rules! paged {
    ($($request:ident => $response:ident,)+) => {
        /// Returns the token of a request for a page, and its filter: the encoded request without
        /// the token and page size, which may differ between pages.
        fn token_and_filter(request: &mut Payload) -> Option<(&mut String, Vec<u8>)> {
            match request {
                $(Payload::$request(request) => {
                    let limit = take(&mut request.limit);
                    let token = take(&mut request.next_token);
                    let filter = request.encode_to_vec();
                    request.limit = limit;
                    request.next_token = token;
                    Some((&mut request.next_token, filter))
                })+
                _ => None,
            }
        }

        fn next_token(response: &mut Payload) -> Option<&mut String> {
            match response {
                $(Payload::$response(response) => Some(&mut response.next_token),)+
                _ => None,
            }
        }
    };
}

paged! {
    ListTasksRequest => ListTasksResponse,
    ListLabelsRequest => ListLabelsResponse,
    ListApiKeysRequest => ListApiKeysResponse,
    ListWorkersRequest => ListWorkersResponse,
    ListDeadLettersRequest => ListDeadLettersResponse,
    ListJobsRequest => ListJobsResponse,
    ListWorkflowsRequest => ListWorkflowsResponse,
    ListRunsRequest => ListRunsResponse,
    ListRunStepsRequest => ListRunStepsResponse,
    GetRunHistoryRequest => GetRunHistoryResponse,
}

/// The hash of a request's namespace and filter. `None` if the request is not for a page.
#[derive(Clone, Copy)]
pub(crate) struct FilterHash(Option<u32>);

impl FilterHash {
    /// Checks the hash in the request's token, and removes it.
    pub fn unbind(session: &Session, request: &mut Payload) -> Result<Self, Problem> {
        let Some((token, filter)) = token_and_filter(request) else { return Ok(Self(None)) };
        let namespace = session.caller.owner.namespace.0.to_be_bytes();
        let digest = Sha256::new().chain_update(namespace).chain_update(filter).finalize();
        let hash = u32::from_be_bytes(*digest.first_chunk().expect("4 of 32 bytes"));
        // A token with `@` is a due time that the client chose, which is valid with any filter.
        if !token.is_empty() && !token.starts_with('@') {
            let position = token.strip_prefix(&format!("{hash:08x}")).ok_or_else(|| {
                Problem::invalid(
                    "next_token",
                    "must come from a previous page with the same filter",
                )
            })?;
            *token = position.to_owned();
        }
        Ok(Self(Some(hash)))
    }

    /// Adds the hash to the response's tokens.
    pub fn bind(self, response: &mut Payload) {
        let Self(Some(hash)) = self else { return };
        let bind = |token: &mut String| {
            if !token.is_empty() {
                token.insert_str(0, &format!("{hash:08x}"));
            }
        };
        next_token(response).into_iter().for_each(bind);
        if let Payload::ListTasksResponse(page) = response {
            bind(&mut page.previous_token);
        }
    }
}
