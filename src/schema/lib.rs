//! Keys, rows and their encoding. Performs no I/O.

pub mod codec;
mod error;
pub mod format;
pub mod keys;
pub mod overlay;
mod redacted;
pub mod rows;
pub mod sealing;
pub mod table;
pub mod work;

pub use error::StoreError;
