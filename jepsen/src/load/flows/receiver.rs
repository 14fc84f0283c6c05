//! The other end of the callbacks of timetables and steps: writes each down, and answers as its payload asks.

use std::collections::BTreeMap;

use boomerang_task::{Fence, TaskId};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use crate::history::flows::{Attempt, State};
use crate::history::{Recorder, Token, What};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    token: Token,
    step: Option<String>,
    index: Option<u32>,
    refusals: u32,
    inputs: BTreeMap<String, (State, Value)>,
}

/// What a real delivery and a simulated one have in common.
pub struct Incoming<'a> {
    pub payload: &'a [u8],
    pub task: TaskId,
    pub occurrence: u64,
    pub attempt: u32,
    pub due_ms: u64,
    pub fence: Fence,
}

impl Incoming<'_> {
    /// The body of the answer; `None` for a refusal.
    pub fn take(self, recorder: &Recorder) -> Option<Bytes> {
        let Self { payload, task, occurrence, attempt: number, due_ms, fence } = self;
        // What cannot be read has the token 0, and a checker finds that nobody has asked for it.
        let Body { token, step, index, refusals, inputs } = serde_json::from_slice(payload).unwrap_or_default();
        let step = step.map(|step| index.map_or_else(|| step.clone(), |index| format!("{step}[{index}]")));
        let output = (number > refusals).then(|| format!("{token} {} {fence}", step.as_deref().unwrap_or_default()));
        let body = output.as_deref().map(|output| Bytes::from(Value::from(output).to_string()));
        let task = task.to_string();
        recorder.record(What::Reached(Attempt {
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
