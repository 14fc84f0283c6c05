//! Collects the results of a batch's items, which may complete in any order.

use std::sync::Arc;

use boomerang_core::locks::Mutex;

/// Receives all results once the batch is complete.
type OnComplete<T> = Box<dyn FnOnce(Vec<T>) + Send>;

/// The results received so far, by item index. Clones share the same state.
pub(crate) struct BatchResults<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    results: Vec<Option<T>>,
    missing: usize,
    on_complete: Option<OnComplete<T>>,
}

impl<T> Clone for BatchResults<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> BatchResults<T> {
    /// Creates a collector that calls `on_complete` with all `count` results, in item order.
    pub fn new(count: usize, on_complete: impl FnOnce(Vec<T>) + Send + 'static) -> Self {
        let results = std::iter::repeat_with(|| None).take(count).collect();
        Self(Arc::new(Mutex::new(State {
            results,
            missing: count,
            on_complete: Some(Box::new(on_complete)),
        })))
    }

    /// Records the result of one item. Call it exactly once per index; the last call runs the
    /// completion callback.
    pub fn put(&self, index: usize, result: T) {
        let mut state = self.0.lock();
        state.results[index] = Some(result);
        state.missing -= 1;
        if state.missing > 0 {
            return;
        }
        let all = std::mem::take(&mut state.results).into_iter().flatten().collect();
        let on_complete = state.on_complete.take();
        drop(state);
        if let Some(on_complete) = on_complete {
            on_complete(all);
        }
    }
}
