//! A limit on the writes to group 0 that need no administrator and that no quota counts. That group's leader keeps it in memory.

use std::time::Duration;

use boomerang_base::rate_limit::{KeyedLimiter, Rate};
use boomerang_task::locks::Mutex;
use boomerang_task::{ClientNumber, InstantMs};

use crate::problem::Problem;

/// Enough at once to store all workflows that a namespace may have.
const WRITES: Rate = Rate::new(1_000, Duration::from_secs(1));

/// The recent writes of each client, by kind.
#[derive(Default)]
pub struct Throttle(Mutex<KeyedLimiter<(ClientNumber, &'static str)>>);

impl Throttle {
    /// Counts one write, or says how long to wait. `kind` is a plural noun.
    pub(crate) fn admit(&self, client: ClientNumber, kind: &'static str, now_ms: InstantMs) -> Result<(), Problem> {
        let mut recent = self.0.lock();
        if let Some(wait) = recent.wait(&(client, kind), WRITES, now_ms) {
            return Err(Problem::overloaded(format!("too many {kind} by this client; nothing was stored"), wait));
        }
        recent.take(&(client, kind), WRITES, now_ms);
        Ok(())
    }
}
