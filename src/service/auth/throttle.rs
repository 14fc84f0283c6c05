//! Rate limit for system shard writes that non-administrators can make and that no quota covers.
//! The system shard's leader keeps the limiter's state in memory.

use std::time::Duration;

use boomerang_base::rate_limit::{KeyedLimiter, Rate};
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientNumber, InstantMs};

use crate::problem::Problem;

/// The burst is large enough to store a namespace's maximum number of workflows at once.
const WRITES: Rate = Rate::new(1_000, Duration::from_secs(1));

/// The recent writes of each client, by kind.
#[derive(Default)]
pub struct Throttle(Mutex<KeyedLimiter<(ClientNumber, &'static str)>>);

impl Throttle {
    /// Counts one write, or fails with the time to wait. `kind` is a plural noun for the error
    /// message.
    pub(crate) fn admit(
        &self,
        client: ClientNumber,
        kind: &'static str,
        now_ms: InstantMs,
    ) -> Result<(), Problem> {
        let mut recent = self.0.lock();
        if let Some(wait) = recent.wait(&(client, kind), WRITES, now_ms) {
            return Err(Problem::overloaded(
                format!("too many {kind} by this client; nothing was stored"),
                wait,
            ));
        }
        recent.take(&(client, kind), WRITES, now_ms);
        Ok(())
    }
}
