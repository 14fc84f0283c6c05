//! One wait for the answers to many settles.

use std::sync::Arc;

use boomerang_shard::Reply;
use boomerang_task::locks::Mutex;
use tokio::sync::oneshot;

use crate::propose::{Answer, Refused};

/// For each settle, why it was not stored; `None` if it was.
type Refusals = Vec<Option<Refused>>;

/// The answers so far, sent on when the last one has come or was dropped.
struct Gathered {
    refusals: Mutex<Refusals>,
    done: Option<oneshot::Sender<Refusals>>,
}

impl Drop for Gathered {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            let _ = done.send(std::mem::take(&mut *self.refusals.lock_after_panic()));
        }
    }
}

/// An answer for each of `count` settles, and what they come to. One that is dropped uncalled counts as [`Refused::Stopping`].
pub(crate) fn gather(count: usize) -> (Vec<Answer>, impl Future<Output = Refusals>) {
    let (done, refusals) = oneshot::channel();
    let gathered = Arc::new(Gathered { refusals: Mutex::new(vec![Some(Refused::Stopping); count]), done: Some(done) });
    let answer = |index: usize| -> Answer {
        let gathered = gathered.clone();
        Box::new(move |result| {
            gathered.refusals.lock()[index] = match result {
                Ok(Reply::Settled | Reply::Stale) => None,
                Ok(other) => unreachable!("a settle is never answered with {other:?}"),
                Err(refused) => Some(refused),
            };
        })
    };
    ((0..count).map(answer).collect(), async { refusals.await.expect("they are sent on drop") })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn each_settle_has_its_own_answer_and_a_dropped_one_is_not_taken_for_stored() {
        let (mut answers, refusals) = gather(3);
        let mut refusals = Box::pin(refusals);
        answers.remove(2)(Err(Refused::Unknown));
        answers.remove(0)(Ok(Reply::Settled));
        assert_eq!(refusals.as_mut().now_or_never(), None, "one answer is still to come");
        drop(answers);
        assert_eq!(refusals.now_or_never(), Some(vec![None, Some(Refused::Stopping), Some(Refused::Unknown)]));
    }
}
