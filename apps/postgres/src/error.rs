//! Errors, classified by what the program does about them.

use boomerang_core::causes::error_chain;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag, variable or file is invalid. The program exits with code 2.
    #[error("{0}")]
    Invalid(String),
    /// Retrying cannot help. The program exits with code 1.
    #[error("{0}")]
    Fatal(String),
    /// The long-running commands log the error and retry.
    #[error("{0}")]
    Transient(String),
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Transient(format!("PostgreSQL: {}", describe_postgres(&error)))
    }
}

/// Omits the error's detail, which can quote a row.
pub fn describe_postgres(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("{} (SQLSTATE {})", error.message(), error.code().code()),
        None => error_chain(error),
    }
}
