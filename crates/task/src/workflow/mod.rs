//! Workflows: the [`Document`] that people write, the [`Graph`] that it is compiled to, and the rules by which a run goes on.
//! `docs/WORKFLOWS.md` describes the language.
//!
//! Replicas call the methods of a graph's parts while they apply their log, so results must be the same in every build, down to
//! the texts of errors. A change to one of them, or to a stored type, is a new format. Stored documents are compiled again, so one that
//! was valid must stay valid.
//!
//! - [`json`]: values; [`reader`]: the fields of a document; [`schema`]: types; [`template`]: references to values
//! - [`rules`], [`condition`]: whether a step runs; [`action`], [`call`], [`job`]: what it does
//! - [`document`]: from text to [`graph`], with [`order`] for the edges and [`names`] for the references
//!
//! ```
//! use boomerang_task::workflow::{Begin, Document, Scope};
//!
//! let document = Document::from_json(r#"{"steps": [{"id": "nap", "sleep": "{{input.minutes}}m"}]}"#)?;
//! let graph = document.compile(&"siesta".parse()?, None)?;
//! let scope = Scope { input: graph.head.input(br#"{"minutes": 2}"#)?, ..Scope::default() };
//! assert_eq!(graph.steps[0].work[0].begin(&scope, 5)?, Begin::Sleep { until_ms: 120_005 });
//! # Ok::<(), boomerang_task::Invalid>(())
//! ```

mod action;
mod budget;
mod call;
mod condition;
mod document;
mod graph;
mod job;
mod json;
mod names;
mod order;
mod reader;
mod rules;
mod schema;
mod template;
#[cfg(test)]
mod tests;

pub use action::{Begin, Work, approval};
pub use budget::Budget;
pub use document::Document;
pub use graph::{Child, Concurrency, Edges, Fan, Graph, Head, StarterAction, Step};
pub use job::{Job, Pull};
pub use json::Json;
pub use rules::{OnFailure, StepState, Tally, When};
pub use template::{Ended, Scope};

/// Position of a step in [`Graph::steps`].
pub type StepNumber = u32;

/// Most steps of a definition, besides `finally`.
pub const STEPS_MAX: usize = 10_000;
/// Most children of one step.
pub const CHILDREN_MAX: usize = 10_000;
/// Size of the largest input, output or payload, and of the largest step in a definition.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// Size of the largest definition, which fits into a frame.
pub const DOCUMENT_BYTES_MAX: usize = 960 * 1024;
/// Size of the longest description, prompt, comment or reason.
pub const NOTE_BYTES_MAX: usize = 1024;
/// Most levels of lists and objects in any value or document. It bounds all recursion here.
pub const DEPTH_MAX: usize = 32;
/// Most runs above a run.
pub const NESTING_MAX: u32 = 8;
