//! A [`Runner`] that executes jobs with in-process async functions.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::job::{Failure, Job, Outcome, Runner};

type Handler = Box<dyn Fn(Job) -> BoxFuture<'static, Result<Bytes, Failure>> + Send + Sync>;

/// Handler functions by name.
///
/// A handler's future is dropped when [`Job::overdue`] completes. The handler itself must stop any
/// Tokio tasks it spawned and any blocking work. A panic fails the attempt with a stack trace.
#[derive(Default)]
pub struct Handlers(HashMap<String, Handler>);

impl Handlers {
    /// Registers a handler. The handler with the empty name receives jobs that do not specify one.
    #[must_use]
    pub fn on<F>(mut self, name: &str, handler: impl Fn(Job) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Bytes, Failure>> + Send + 'static,
    {
        self.0.insert(name.to_owned(), Box::new(move |job| Box::pin(handler(job))));
        self
    }

    /// Like [`Handlers::on`], but passes the handler its input from [`Job::json`], and stores its
    /// result as JSON.
    #[must_use]
    pub fn on_json<I, O, F>(
        self,
        name: &str,
        handler: impl Fn(Job, I) -> F + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned,
        O: Serialize,
        F: Future<Output = Result<O, Failure>> + Send + 'static,
    {
        self.on(name, move |job| {
            let work = job.json().map(|input| handler(job, input));
            async move {
                let work = work?;
                let result = serde_json::to_vec(&work.await?)?;
                // As in the other SDKs, a handler that returns nothing stores no result.
                Ok(if result == b"null" { Bytes::new() } else { result.into() })
            }
        })
    }
}

impl Runner for Handlers {
    async fn run(&self, job: Job) -> Outcome {
        let name = job.details().input.as_ref().map_or("", |input| &input.handler);
        let Some(handler) = self.0.get(name) else {
            return Outcome::Declined(format!("this worker has no handler '{name}'"));
        };
        tokio::select! {
            biased;
            () = job.overdue() => Outcome::Stopped(None),
            result = handler(job.clone()) => match result {
                Ok(result) => Outcome::Done(result),
                Err(_) if job.is_stopping() => Outcome::Stopped(None),
                Err(failure) => Outcome::Failed(failure),
            },
        }
    }

    fn handlers(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }
}
