//! The history of a backup test ([`crate::backup`]), which spans two clusters.
//!
//! An *item* is a task, job or workflow run, identified by the ID that the cluster assigned. A
//! request without a response is not recorded, so the checkers ignore items that it created.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use boomerang_base::clock::{Clock, SystemClock};
use boomerang_core::locks::Mutex;
use boomerang_core::time_format::format_instant;
use boomerang_core::{Fence, InstantMs};
use serde::Serialize;
use serde_json::json;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A one-time task that is due soon.
    Task,
    /// A task that is not due before the test ends. It exists exactly if the backup contains it.
    Marker,
    /// A task that repeats forever.
    Recurring,
    /// A one-time task that submits a job and waits for it.
    QueueTask,
    Job,
    /// A workflow run.
    Run,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Pending,
    Succeeded,
    /// For a task: it has a dead letter.
    Failed,
    Cancelled,
}

/// The contents of the restored cluster.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Listing {
    /// Includes finished jobs and workflow runs, but not tasks that were delivered or cancelled.
    pub items: BTreeMap<String, State>,
    /// Whether slots have yet to migrate.
    pub is_rebalancing: bool,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The old cluster acknowledged a new item. `sent` is the length that the history had before
    /// the request was first sent.
    Created { id: String, kind: Kind, sent: usize },
    /// A cancellation is about to be sent.
    CancelSent { id: String },
    /// The cluster acknowledged a cancellation.
    Cancelled { id: String },
    /// A callback arrived. Recorded before the receiver responds.
    Delivered { task: String, fence: Fence },
    /// A worker got a job. `task` is the task that submitted the job, or empty.
    Leased { job: String, task: String, token: Fence },
    /// The cluster acknowledged a worker's completion.
    Completed { job: String },
    /// A backup is about to be requested. The last one is restored.
    BackupBegan,
    /// The backup is complete.
    BackupEnded,
    /// The old cluster is gone. All later events come from the restored cluster.
    Destroyed,
    /// The first request to resume delivery is about to be sent.
    ResumeBegan,
    /// The first listing precedes the resume, and the last one shows the final state.
    Listed(Listing),
}

/// Records events in order. Clones share the history.
#[derive(Clone)]
pub struct BackupRecorder {
    clock: Arc<SystemClock>,
    recording: Arc<Mutex<Recording>>,
}

#[derive(Default)]
struct Recording {
    events: Vec<Event>,
    /// The time of each event, only for comparing the history with the server logs.
    times_ms: Vec<InstantMs>,
}

impl Default for BackupRecorder {
    fn default() -> Self {
        Self { clock: Arc::new(SystemClock::new()), recording: Arc::default() }
    }
}

impl BackupRecorder {
    pub fn record(&self, event: Event) {
        let now_ms = self.clock.now_ms();
        let mut recording = self.recording.lock();
        recording.events.push(event);
        recording.times_ms.push(now_ms);
    }

    /// Runs a closure on the events recorded so far.
    pub fn with_events<T>(&self, inspect: impl FnOnce(&[Event]) -> T) -> T {
        inspect(&self.recording.lock().events)
    }

    /// Writes one JSON object per event.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        let recording = self.recording.lock();
        for (index, (event, at_ms)) in recording.events.iter().zip(&recording.times_ms).enumerate()
        {
            let line = json!({ "index": index, "at": format_instant(*at_ms), "event": event });
            writeln!(file, "{line}")?;
        }
        file.flush()
    }
}
