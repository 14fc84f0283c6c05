//! Listing, replaying and purging dead letters: occurrences of a task whose attempts have all
//! failed.
//!
//! Replay and purge are paged: each request processes a bounded number of dead letters and returns
//! a page token. Repeating a page is safe, because replayed and purged dead letters no longer
//! exist.

use super::error::unexpected;
use super::{Client, ClientError, DeadLetter};
use boomerang_core::{ClientRef, DeadLetterId, FailureClass, InstantMs, Invalid, TaskId};
use boomerang_wire::convert;
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

/// Selects dead letters. The default matches all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// Only the given client's dead letters. Selecting another client requires administrator
    /// permission.
    pub client_id: Option<ClientRef>,
    /// Only dead letters created after this time.
    pub died_after_ms: Option<InstantMs>,
    /// Only dead letters created before this time.
    pub died_before_ms: Option<InstantMs>,
    /// Only this task's dead letters.
    pub task_id: Option<TaskId>,
    /// Only dead letters whose last attempt failed with this class.
    pub class: Option<FailureClass>,
    /// Only dead letters whose task has exactly this name. Empty matches all.
    pub name: String,
    /// Only dead letters whose task name has this prefix.
    pub name_prefix: String,
}

/// The dead letters to replay or purge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeadLetterSelection {
    /// The dead letters with these IDs. Must not be empty.
    Ids(Vec<DeadLetterId>),
    /// All dead letters that match the filter.
    Filter(DeadLetterFilter),
}

/// A page of dead letters.
#[derive(Debug, Clone)]
pub struct DeadLetterPage {
    /// Oldest first.
    pub dead_letters: Vec<DeadLetter>,
    /// `None` on the last page. An empty page is not necessarily the last.
    pub next_token: Option<String>,
}

/// The result of replaying one dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replayed {
    /// The dead letter's ID.
    pub id: DeadLetterId,
    /// The task created by the replay. `None` if the dead letter no longer existed.
    pub task_id: Option<TaskId>,
}

/// The result of one replay request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayPage {
    /// The dead letters that were processed, each with its new task.
    pub replayed: Vec<Replayed>,
    /// The token for the next request. `None` when the replay is complete.
    pub next_token: Option<String>,
}

/// The result of one purge request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PurgePage {
    /// The number of dead letters deleted.
    pub purged: u64,
    /// The token for the next request. `None` when the purge is complete.
    pub next_token: Option<String>,
}

impl DeadLetterFilter {
    fn to_proto(&self) -> proto::DeadLetterFilter {
        proto::DeadLetterFilter {
            client_id: self.client_id.as_ref().map(ClientRef::to_string).unwrap_or_default(),
            died_after_ms: self.died_after_ms.unwrap_or(0),
            // 0 would mean no limit.
            died_before_ms: self.died_before_ms.map_or(0, |died_ms| died_ms.max(1)),
            task_id: self.task_id.map(|task_id| task_id.to_string()).unwrap_or_default(),
            failure_class: self.class.map_or(0, convert::Mirrored::to_number),
            name: self.name.clone(),
            name_prefix: self.name_prefix.clone(),
            ..Default::default()
        }
    }
}

impl DeadLetterSelection {
    /// Returns the ID list and the filter for a request. An empty ID list is rejected.
    fn request_fields(&self) -> Result<(Vec<String>, Option<proto::DeadLetterFilter>), Invalid> {
        match self {
            DeadLetterSelection::Ids(ids) if ids.is_empty() => {
                Err(Invalid("dead_letter_ids: is empty".into()))
            }
            DeadLetterSelection::Ids(ids) => {
                Ok((ids.iter().map(DeadLetterId::to_string).collect(), None))
            }
            DeadLetterSelection::Filter(filter) => Ok((Vec::new(), Some(filter.to_proto()))),
        }
    }
}

impl Client {
    /// Lists one page of dead letters. `token` is the previous page's `next_token`, or empty for
    /// the first page. A `limit` of 0 uses the node's default page size.
    pub async fn dead_letter_page(
        &self,
        filter: &DeadLetterFilter,
        limit: u32,
        token: &str,
    ) -> Result<DeadLetterPage, ClientError> {
        let filter = Some(filter.to_proto());
        let request = proto::ListDeadLettersRequest { filter, limit, next_token: token.to_owned() };
        match self.request(Payload::ListDeadLettersRequest(request)).await? {
            Payload::ListDeadLettersResponse(response) => Ok(DeadLetterPage {
                dead_letters: response
                    .dead_letters
                    .into_iter()
                    .map(DeadLetter::from_message)
                    .collect::<Result<_, _>>()?,
                next_token: next_page_token(response.next_token, token)?,
            }),
            _ => Err(unexpected("wrong response type for a dead letter list request")),
        }
    }

    /// Returns a dead letter, or `None` if it does not exist or is not visible to this client.
    pub async fn dead_letter(&self, id: DeadLetterId) -> Result<Option<DeadLetter>, ClientError> {
        let request = proto::GetDeadLetterRequest { dead_letter_id: id.to_string() };
        match self.request(Payload::GetDeadLetterRequest(request)).await {
            Ok(Payload::GetDeadLetterResponse(response)) => match response.dead_letter {
                Some(dead_letter) => DeadLetter::from_message(dead_letter).map(Some),
                None => Err(unexpected("the dead letter details are missing")),
            },
            Ok(_) => Err(unexpected("wrong response type for a dead letter get request")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replays one page of dead letters. Each is atomically replaced by a task that is due
    /// immediately and has its full number of attempts. Repeat with the returned `next_token` until
    /// it is `None`.
    pub async fn replay_dead_letter_page(
        &self,
        selection: &DeadLetterSelection,
        limit: u32,
        token: &str,
    ) -> Result<ReplayPage, ClientError> {
        let (dead_letter_ids, filter) = selection.request_fields()?;
        let request = proto::ReplayDeadLettersRequest {
            all: filter.is_some(),
            dead_letter_ids,
            filter,
            limit,
            next_token: token.to_owned(),
            ..Default::default()
        };
        match self.request(Payload::ReplayDeadLettersRequest(request)).await? {
            Payload::ReplayDeadLettersResponse(response) => Ok(ReplayPage {
                replayed: response.replayed.into_iter().map(replayed).collect::<Result<_, _>>()?,
                next_token: next_page_token(response.next_token, token)?,
            }),
            _ => Err(unexpected("wrong response type for a replay request")),
        }
    }

    /// Permanently deletes one page of dead letters. Repeat with the returned `next_token` until it
    /// is `None`.
    pub async fn purge_dead_letter_page(
        &self,
        selection: &DeadLetterSelection,
        limit: u32,
        token: &str,
    ) -> Result<PurgePage, ClientError> {
        let (dead_letter_ids, filter) = selection.request_fields()?;
        let request = proto::PurgeDeadLettersRequest {
            all: filter.is_some(),
            dead_letter_ids,
            filter,
            limit,
            next_token: token.to_owned(),
        };
        match self.request(Payload::PurgeDeadLettersRequest(request)).await? {
            Payload::PurgeDeadLettersResponse(response) => Ok(PurgePage {
                purged: response.purged,
                next_token: next_page_token(response.next_token, token)?,
            }),
            _ => Err(unexpected("wrong response type for a purge request")),
        }
    }
}

fn replayed(message: proto::ReplayedDeadLetter) -> Result<Replayed, ClientError> {
    let protocol_error = |error: Invalid| unexpected(&error.to_string());
    let task_id = (!message.task_id.is_empty())
        .then(|| message.task_id.parse())
        .transpose()
        .map_err(protocol_error)?;
    Ok(Replayed { id: message.dead_letter_id.parse().map_err(protocol_error)?, task_id })
}

/// Returns the next page token, or `None` after the last page. A repeated token is an error,
/// because the caller would loop forever.
fn next_page_token(next_token: String, token: &str) -> Result<Option<String>, ClientError> {
    match next_token {
        next if next.is_empty() => Ok(None),
        next if next == token => Err(unexpected(&format!("the page token '{token}' was repeated"))),
        next => Ok(Some(next)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::{self, exchange};
    use super::*;

    #[tokio::test]
    async fn list_sends_filter_and_returns_page() {
        let response = Payload::ListDeadLettersResponse(proto::ListDeadLettersResponse {
            dead_letters: vec![fake::dead_letter(1)],
            next_token: "more".into(),
            ..Default::default()
        });
        let filter = DeadLetterFilter {
            client_id: Some("orders".parse().unwrap()),
            died_before_ms: Some(9),
            task_id: Some(fake::task_id(1)),
            class: Some(FailureClass::Timeout),
            name_prefix: "night".into(),
            ..Default::default()
        };
        let list = async |client: Client| client.dead_letter_page(&filter, 7, "").await;
        let (request, page) = exchange(response, list).await;
        let page = page.unwrap();
        assert_eq!(page.next_token.as_deref(), Some("more"));
        let dead_letter = &page.dead_letters[0];
        assert_eq!((dead_letter.id, dead_letter.attempts), (fake::dead_letter_id(1), 5));
        assert_eq!(dead_letter.failure.as_ref().unwrap().class, Some(FailureClass::Refused));
        let Payload::ListDeadLettersRequest(request) = request else { panic!("{request:?}") };
        let sent = request.filter.unwrap();
        assert_eq!((sent.client_id.as_str(), sent.died_before_ms, request.limit), ("orders", 9, 7));
        assert_eq!(sent.failure_class(), proto::FailureClass::Timeout);
        assert_eq!(
            (sent.name_prefix.as_str(), sent.task_id),
            ("night", fake::task_id(1).to_string())
        );
    }

    #[tokio::test]
    async fn replay_and_purge_return_page_tokens() {
        let response = Payload::ReplayDeadLettersResponse(proto::ReplayDeadLettersResponse {
            replayed: vec![
                proto::ReplayedDeadLetter {
                    dead_letter_id: fake::dead_letter_id(1).to_string(),
                    task_id: fake::task_id(9).to_string(),
                },
                proto::ReplayedDeadLetter {
                    dead_letter_id: fake::dead_letter_id(2).to_string(),
                    task_id: String::new(),
                },
            ],
            next_token: "2".into(),
            ..Default::default()
        });
        let selection =
            DeadLetterSelection::Ids(vec![fake::dead_letter_id(1), fake::dead_letter_id(2)]);
        let replay =
            async |client: Client| client.replay_dead_letter_page(&selection, 0, "1").await;
        let (request, page) = exchange(response.clone(), replay).await;
        let page = page.unwrap();
        assert_eq!(page.next_token.as_deref(), Some("2"));
        let task_ids: Vec<_> = page.replayed.iter().map(|replayed| replayed.task_id).collect();
        assert_eq!(task_ids, [Some(fake::task_id(9)), None]);
        let Payload::ReplayDeadLettersRequest(request) = request else { panic!("{request:?}") };
        assert_eq!(
            (request.dead_letter_ids.len(), request.filter, request.next_token.as_str()),
            (2, None, "1")
        );

        let repeat =
            async |client: Client| client.replay_dead_letter_page(&selection, 0, "2").await;
        assert!(
            matches!(exchange(response, repeat).await.1, Err(ClientError::Protocol(_))),
            "a repeated page token should be a protocol error"
        );

        let response = proto::PurgeDeadLettersResponse { purged: 12, ..Default::default() };
        let all = DeadLetterSelection::Filter(DeadLetterFilter::default());
        let purge = async |client: Client| client.purge_dead_letter_page(&all, 100, "").await;
        let (request, page) = exchange(Payload::PurgeDeadLettersResponse(response), purge).await;
        assert_eq!(page.unwrap(), PurgePage { purged: 12, next_token: None });
        let Payload::PurgeDeadLettersRequest(request) = request else { panic!("{request:?}") };
        assert!(
            request.filter.is_some() && request.dead_letter_ids.is_empty() && request.limit == 100
        );
    }

    #[test]
    fn empty_id_list_is_rejected() {
        assert!(DeadLetterSelection::Ids(Vec::new()).request_fields().is_err());
    }

    #[tokio::test]
    async fn missing_dead_letter_returns_none() {
        let response =
            proto::GetDeadLetterResponse { status: Status::NotFound.into(), ..Default::default() };
        let get = async |client: Client| client.dead_letter(fake::dead_letter_id(1)).await;
        assert_eq!(exchange(Payload::GetDeadLetterResponse(response), get).await.1.unwrap(), None);
        let response = proto::GetDeadLetterResponse {
            dead_letter: Some(fake::dead_letter(3)),
            ..Default::default()
        };
        let get = async |client: Client| client.dead_letter(fake::dead_letter_id(3)).await;
        assert_eq!(
            exchange(Payload::GetDeadLetterResponse(response), get)
                .await
                .1
                .unwrap()
                .unwrap()
                .payload,
            "dead"
        );
    }
}
