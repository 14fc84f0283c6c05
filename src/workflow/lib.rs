//! Workflow definitions: the [`Document`] that users write, the [`Graph`] it compiles to, and the
//! rules that advance a run. `docs/reference/workflows.md` describes the language.
//!
//! Replicas call into this crate while they apply the Raft log, so results must be identical in
//! every build, including error messages. Changing a result or a stored type requires a new storage
//! format. Stored documents are recompiled, so a document that was once valid must stay valid.
//!
//! - [`json`], [`schema`]: values and their types
//! - [`reader`]: access to a document's fields
//! - [`template`], [`resolver`]: references to values, and how they are resolved
//! - [`rules`], [`condition`]: whether a step runs
//! - [`action`], [`callback`], [`job`]: what a step does
//! - [`size_limit`]: limits on the total work of a run and its child runs
//! - [`document`], [`graph`], [`order`]: compilation, the compiled graph and topological sorting
//! - [`messages`]: conversions to protobuf messages
//!
//! ```
//! use boomerang_workflow::{Document, ResolvedWork, Scope};
//!
//! let text = r#"{"steps": [{"id": "nap", "sleep": "{{input.minutes}}m"}]}"#;
//! let graph = Document::from_json(text)?.compile(&"siesta".parse()?, None)?;
//! let scope = Scope { input: graph.head.input(br#"{"minutes": 2}"#)?, ..Scope::default() };
//! let work = graph.steps[0].work[0].resolve(&scope, 5)?;
//! assert_eq!(work, ResolvedWork::Sleep { until_ms: 120_005 });
//! # Ok::<(), boomerang_core::Invalid>(())
//! ```

#![warn(missing_docs)]

mod action;
mod callback;
mod condition;
mod document;
mod graph;
mod job;
mod json;
mod messages;
mod order;
mod reader;
mod resolver;
mod rules;
mod schema;
mod size_limit;
mod template;
#[cfg(test)]
mod tests;

pub use action::{ResolvedWork, Work, approval_output};
pub use document::Document;
pub use graph::{
    Child, Compensates, Concurrency, Edges, FanOutSpec, Graph, Head, StarterAction, Step,
};
pub use json::Json;
pub use messages::nodes;
pub use rules::{OnFailure, StepState, Tally, When};
pub use size_limit::SizeLimit;
pub use template::{Scope, StepResult};

/// Index of a step in [`Graph::steps`].
pub type StepNumber = u32;

/// Maximum number of steps in a definition, not counting compensations and `finally`.
pub const STEPS_MAX: usize = 10_000;
/// Maximum number of child steps in one fan-out.
pub const CHILDREN_MAX: usize = 10_000;
/// Maximum size of an input, output or payload, and of one step in a definition.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a definition, chosen so that it fits in one frame of the client protocol.
pub const DOCUMENT_BYTES_MAX: usize = 960 * 1024;
/// Maximum size of a description, prompt, comment or reason.
pub const NOTE_BYTES_MAX: usize = 1024;
/// Maximum nesting depth of arrays and objects in a value or document. It bounds all recursion in
/// this crate.
pub const DEPTH_MAX: usize = 32;
/// Maximum number of ancestors of a child run.
pub const NESTING_MAX: u32 = 8;
