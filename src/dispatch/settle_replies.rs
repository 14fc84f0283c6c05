//! Collects the replies to a batch of settle proposals into one future. A settle proposal stores
//! the outcome of an attempt.

use std::sync::Arc;

use boomerang_core::locks::Mutex;
use boomerang_shard::Reply;
use tokio::sync::oneshot;

use crate::propose::{ProposeError, ReplyCallback};

/// The error for each settle proposal, or `None` if it was committed.
type SettleErrors = Vec<Option<ProposeError>>;

/// The results so far. They are sent when the last reply callback has been called or dropped.
struct Collector {
    errors: Mutex<SettleErrors>,
    done: Option<oneshot::Sender<SettleErrors>>,
}

impl Drop for Collector {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            let _ = done.send(std::mem::take(&mut *self.errors.lock_ignoring_poison()));
        }
    }
}

/// Returns `count` reply callbacks and a future for their results. A callback that is dropped
/// without being called counts as [`ProposeError::Stopping`].
pub(crate) fn gather(count: usize) -> (Vec<ReplyCallback>, impl Future<Output = SettleErrors>) {
    let (done, errors) = oneshot::channel();
    let collector = Arc::new(Collector {
        errors: Mutex::new(vec![Some(ProposeError::Stopping); count]),
        done: Some(done),
    });
    let make_callback = |index: usize| -> ReplyCallback {
        let collector = collector.clone();
        Box::new(move |result| {
            collector.errors.lock()[index] = match result {
                Ok(Reply::Settled | Reply::Stale) => None,
                Ok(other) => unreachable!("unexpected reply to a settle: {other:?}"),
                Err(error) => Some(error),
            };
        })
    };
    ((0..count).map(make_callback).collect(), async {
        errors.await.expect("the collector sends its results on drop")
    })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn each_settle_gets_its_result_and_dropped_callback_is_an_error() {
        let (mut callbacks, errors) = gather(3);
        let mut errors = Box::pin(errors);
        callbacks.remove(2)(Err(ProposeError::Unknown));
        callbacks.remove(0)(Ok(Reply::Settled));
        assert_eq!(
            errors.as_mut().now_or_never(),
            None,
            "the future should wait for the last reply"
        );
        drop(callbacks);
        assert_eq!(
            errors.now_or_never(),
            Some(vec![None, Some(ProposeError::Stopping), Some(ProposeError::Unknown)])
        );
    }
}
