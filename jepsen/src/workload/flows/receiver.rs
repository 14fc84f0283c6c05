//! The receiver for timetable and workflow step callbacks. Records each attempt and responds as its
//! payload specifies.

use std::collections::BTreeMap;

use boomerang_core::{Fence, ItemId};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use crate::history::flows::{Attempt, State};
use crate::history::{EventType, Recorder, Token};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    token: Token,
    step: Option<String>,
    index: Option<u32>,
    /// How many attempts to reject before accepting one.
    refusals: u32,
    has_key: bool,
    inputs: BTreeMap<String, (State, Value)>,
}

/// The fields common to real and simulated deliveries.
pub struct IncomingAttempt<'a> {
    pub payload: &'a [u8],
    pub task: ItemId,
    pub occurrence: u64,
    pub attempt: u32,
    pub due_ms: u64,
    pub fence: Fence,
}

impl IncomingAttempt<'_> {
    /// Records the attempt and returns the response body, or `None` to reject it.
    pub fn receive(self, recorder: &Recorder) -> Option<Bytes> {
        let Self { payload, task, occurrence, attempt: number, due_ms, fence } = self;
        // The payload's token identifies the timetable or workflow run in the history. An
        // unparsable payload gets token 0, which the checkers report as never requested.
        let Body { token, step, index, refusals: rejections, has_key, inputs } =
            serde_json::from_slice(payload).unwrap_or_default();
        let step =
            step.map(|step| index.map_or_else(|| step.clone(), |index| format!("{step}[{index}]")));
        let output = (number > rejections)
            .then(|| format!("{token} {} {fence}", step.as_deref().unwrap_or_default()));
        let body = output.as_deref().map(|output| Bytes::from(Value::from(output).to_string()));
        let task = task.to_string();
        let event = if has_key { EventType::ReachedByKey } else { EventType::Reached };
        recorder.record(event(Attempt {
            token,
            step,
            task,
            occurrence,
            number,
            due_ms,
            fence,
            inputs,
            output,
        }));
        body
    }
}
