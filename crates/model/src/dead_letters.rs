//! Dead letters: occurrences and jobs whose attempts have all failed.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::Deserialize;

use crate::convert::page_limit;
use crate::json::{optional_object, text_or_base64};
use crate::{DeadLetter, DeadLetterFilter, JobTemplate, Payload, ToSchema};

impl From<proto::DeadLetter> for DeadLetter {
    fn from(mut letter: proto::DeadLetter) -> Self {
        let payload = Payload::from_bytes(&letter.payload, letter.headers.take());
        Self {
            payload: payload.omit_if(letter.job_template.is_some()),
            job_template: JobTemplate::of_task(
                letter.job_template.take(),
                letter.callback.as_ref(),
            ),
            ..Self::copy_from(letter)
        }
    }
}

impl DeadLetterFilter {
    /// Ignores `limit` and `cursor`.
    pub fn into_message(self) -> Result<proto::DeadLetterFilter, Invalid> {
        page_limit(self.limit)?;
        self.check_not_empty()?;
        self.copy_to_message()
    }

    pub fn into_list_request(mut self) -> Result<proto::ListDeadLettersRequest, Invalid> {
        Ok(proto::ListDeadLettersRequest {
            limit: self.limit.unwrap_or(0),
            next_token: self.cursor.take().unwrap_or_default(),
            filter: Some(self.into_message()?),
        })
    }
}

/// Selects dead letters by `ids`, `filter` or `all`
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub struct DeadLetterSelection {
    #[schema(max_items = 1000)]
    pub ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "optional_object")]
    pub filter: Option<DeadLetterFilter>,
    /// Allow a request without `ids` and with an empty filter, which selects every dead letter
    #[serde(default)]
    pub all: bool,
}

impl DeadLetterSelection {
    pub fn into_message(self) -> Result<proto::PurgeDeadLettersRequest, Invalid> {
        let Self { ids, filter, all } = self;
        match &ids {
            Some(_) if filter.is_some() => {
                return Err(Invalid::among(&["ids", "filter"], "only one of them can be given"));
            }
            Some(ids) if ids.is_empty() => return Err(Invalid::new("ids", "must not be empty")),
            _ => {}
        }
        let proto::ListDeadLettersRequest { filter, limit, next_token } = filter
            .unwrap_or_default()
            .into_list_request()
            .map_err(|error| error.within("filter"))?;
        if ids.is_none() && !all && filter == Some(proto::DeadLetterFilter::default()) {
            return Err(Invalid::among(
                &["ids", "filter", "all"],
                "one of them must be given; to select every dead letter, set all to true",
            ));
        }
        let dead_letter_ids = ids.unwrap_or_default();
        Ok(proto::PurgeDeadLettersRequest { all, dead_letter_ids, filter, limit, next_token })
    }
}

/// Selects dead letters to replay, by `ids`, `filter` or `all`
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub struct DeadLetterReplay {
    #[schema(max_items = 1000)]
    pub ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "optional_object")]
    pub filter: Option<DeadLetterFilter>,
    /// Allow a request without `ids` and with an empty filter, which selects every dead letter
    #[serde(default)]
    pub all: bool,
    /// List the dead letters that would be replayed without changing anything
    pub dry_run: Option<bool>,
    /// Payload to deliver instead of the stored one. Requires exactly one ID
    pub payload: Option<String>,
    /// Base64 alternative to `payload`, for binary data
    pub payload_base64: Option<String>,
}

impl DeadLetterReplay {
    pub fn into_message(self) -> Result<proto::ReplayDeadLettersRequest, Invalid> {
        let selection = DeadLetterSelection { ids: self.ids, filter: self.filter, all: self.all };
        let proto::PurgeDeadLettersRequest { all, dead_letter_ids, filter, limit, next_token } =
            selection.into_message()?;
        Ok(proto::ReplayDeadLettersRequest {
            all,
            dead_letter_ids,
            filter,
            limit,
            next_token,
            dry_run: self.dry_run.unwrap_or_default(),
            payload: text_or_base64("payload", self.payload, self.payload_base64)?,
        })
    }
}
