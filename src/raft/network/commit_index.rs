//! Delays updates of the commit index, so that a follower gets fewer messages and applies more
//! entries per write.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::log_store::CACHE_BYTES_MAX;
use crate::types::LogId;

/// How long a commit index update waits for the next entry, so that both can be sent in one
/// message. A separate message would cost as much as sending an entry. In exchange, followers apply
/// their stored entries up to this much later.
const COMMIT_PIGGYBACK_DELAY: Duration = Duration::from_millis(10);
/// While entries keep coming, a follower receives a new commit index at this interval, or after
/// [`COMMIT_BATCH_BYTES`] of entries if that is sooner. See [`CommitBatcher`].
const COMMIT_BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Half of the follower's log cache, so that it still applies the entries from memory.
const COMMIT_BATCH_BYTES: usize = CACHE_BYTES_MAX / 2;

/// Controls when the next request is pulled from openraft. openraft has a request ready whenever
/// the commit index advances. Unless there is a new entry to send, that request is pulled only
/// after [`COMMIT_PIGGYBACK_DELAY`].
pub(super) struct SendThrottle {
    last_index: Option<watch::Receiver<u64>>,
    /// Index of the last entry sent.
    last_sent: Option<u64>,
    delay_until: Instant,
}

impl SendThrottle {
    pub(super) fn new(last_index: Option<watch::Receiver<u64>>) -> Self {
        Self { last_index, last_sent: None, delay_until: Instant::now() }
    }

    pub(super) fn record_sent(&mut self, up_to: Option<LogId>) {
        self.last_sent = up_to.map(|id| id.index);
        self.delay_until = Instant::now() + COMMIT_PIGGYBACK_DELAY;
    }

    /// Waits until there is a new entry to send or the delay has elapsed.
    pub(super) async fn wait(&mut self) {
        let (Some(last_index), Some(sent)) = (&mut self.last_index, self.last_sent) else { return };
        let new_entry = last_index.wait_for(|last| *last > sent);
        let _ = timeout_at(self.delay_until, new_entry).await;
    }
}

/// Advances a follower's commit index in steps of several entries. The follower then applies them
/// in one write, and rewrites the rows that they share only once.
///
/// An older commit index is always safe to send: it is still true, and only delays applying.
#[derive(Default)]
pub(super) struct CommitBatcher {
    /// The latest commit index that was sent, and the time until which it may be repeated.
    sent: Option<(Option<LogId>, Instant)>,
    /// Size of the entries sent since, including those that were sent with it.
    bytes: usize,
}

impl CommitBatcher {
    /// Returns the commit index to send in place of `commit`, in a request that ends at `up_to` and
    /// has `bytes` of entries.
    pub(super) fn commit_to_send(
        &mut self,
        commit: Option<LogId>,
        up_to: Option<LogId>,
        bytes: usize,
    ) -> Option<LogId> {
        let now = Instant::now();
        self.bytes += bytes;
        // openraft sends another request when `up_to` is committed. If it is committed already,
        // this request may be the last one.
        let will_send_again = bytes > 0 && commit < up_to;
        if let Some((previous, until)) = self.sent
            && will_send_again
            && now < until
            && self.bytes < COMMIT_BATCH_BYTES
        {
            return previous;
        }
        *self = Self { sent: Some((commit, now + COMMIT_BATCH_INTERVAL)), bytes };
        commit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[tokio::test(start_paused = true)]
    async fn commit_index_advances_in_batches() {
        let mut commits = CommitBatcher::default();
        let mut send = |commit, up_to, bytes| {
            let commit = Some(log_id(1, commit));
            let up_to = Some(log_id(1, up_to));
            commits.commit_to_send(commit, up_to, bytes).unwrap().index
        };
        assert_eq!([send(1, 2, 100), send(2, 3, 100), send(3, 4, 100)], [1, 1, 1]);
        tokio::time::advance(COMMIT_BATCH_INTERVAL).await;
        assert_eq!([send(4, 5, 100), send(5, 6, 100)], [4, 4]);
        assert_eq!(send(7, 7, 100), 7, "no request may follow an entry that is committed");
        assert_eq!(send(8, 9, 0), 8, "a request without entries exists only for its commit index");
        assert_eq!(send(9, 10, COMMIT_BATCH_BYTES), 9, "large entries should not be batched");
    }
}
