//! Dead letters: occurrences and jobs whose attempts have all failed.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::Deserialize;

use crate::convert::page_limit;
use crate::json::text_or_base64;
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
            ids_only: false,
        })
    }
}

/// Options for replaying a dead letter
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"payload": "order 17"}))]
pub struct DeadLetterReplay {
    /// Payload to deliver instead of the stored one
    pub payload: Option<String>,
    /// Base64 alternative to `payload`, for binary data
    pub payload_base64: Option<String>,
}

impl DeadLetterReplay {
    pub fn into_message(self) -> Result<proto::ReplayDeadLetterRequest, Invalid> {
        Ok(proto::ReplayDeadLetterRequest {
            dead_letter_id: String::new(),
            payload: text_or_base64("payload", self.payload, self.payload_base64)?,
        })
    }
}
