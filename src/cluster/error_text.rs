//! Describes gRPC errors for operators. Their `Display` includes a debug dump of their sources.

use std::error::Error;

/// The message of `status`, followed by its root cause.
pub(crate) fn status_text(status: &tonic::Status) -> String {
    let message = match status.message() {
        "" => status.code().description(),
        message => message,
    };
    with_root_cause(message, status)
}

/// Appends the innermost source of `error` to `message`, unless `message` already contains it.
pub(crate) fn with_root_cause(message: &str, error: &dyn Error) -> String {
    let mut root_cause = String::new();
    let mut source = error.source();
    while let Some(inner) = source {
        root_cause = inner.to_string();
        source = inner.source();
    }
    if message.contains(&root_cause) {
        message.to_owned()
    } else {
        format!("{message}: {root_cause}")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn status_text_has_the_root_cause_and_no_debug_dump() {
        let mut status = tonic::Status::unavailable("tcp connect error");
        assert_eq!(status_text(&status), "tcp connect error");
        status.set_source(Arc::new(std::io::Error::other("connection refused")));
        assert_eq!(status_text(&status), "tcp connect error: connection refused");
    }
}
