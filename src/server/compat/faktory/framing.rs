//! The bytes of a connection: lines in, replies in Redis's encoding (RESP) out.

use std::io;
use std::time::Duration;

use boomerang_service::problem::Problem;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Bytes of one read, and of what is read ahead while a command waits.
const READ_BYTES: usize = 4 * 1024;
/// An error may quote what was sent.
const ERROR_CHARS_MAX: usize = 1024;

/// The answer to one command.
#[derive(Debug)]
pub(super) enum Reply {
    Ok,
    /// The greeting, with its JSON.
    Hi(String),
    Json(String),
    /// A job, with the lease to give up if it cannot be written.
    Job {
        json: String,
        job_id: String,
        token: String,
    },
    /// No job.
    Nothing,
    Error(Problem),
}

impl Reply {
    fn encode(&self) -> String {
        match self {
            Self::Ok => "+OK\r\n".to_owned(),
            Self::Hi(json) => format!("+HI {json}\r\n"),
            // Some clients count lines instead of bytes. In JSON, a bare line break can only be white space.
            Self::Json(json) | Self::Job { json, .. } => {
                format!("${}\r\n{}\r\n", json.len(), json.replace(['\r', '\n'], " "))
            }
            Self::Nothing => "$-1\r\n".to_owned(),
            Self::Error(problem) => format!("-ERR {}\r\n", error_text(problem)),
        }
    }
}

/// One line that begins with the name of the problem.
pub(super) fn error_text(problem: &Problem) -> String {
    let text: String = problem.text.chars().take(ERROR_CHARS_MAX).collect();
    format!("{}: {}", problem.code.name(), text.replace(char::is_control, " "))
}

/// A socket that is read line by line.
pub(super) struct Lines<S> {
    socket: S,
    unread: Vec<u8>,
    write_timeout: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Lines<S> {
    pub fn new(socket: S, write_timeout: Duration) -> Self {
        Self { socket, unread: Vec::new(), write_timeout }
    }

    /// The next line, with its end. One of more than `bytes_max` is refused to its sender, and is an error like a closed socket.
    pub async fn read(&mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut searched = 0;
        loop {
            let allowed = self.unread.len().min(bytes_max);
            if let Some(at) = self.unread[searched..allowed].iter().position(|byte| *byte == b'\n') {
                // The line takes the buffer with it, so an idle connection holds no large one.
                let rest = self.unread.split_off(searched + at + 1);
                return Ok(std::mem::replace(&mut self.unread, rest));
            }
            if allowed == bytes_max {
                return Err(self.refuse(Problem::invalid(format!("the line is longer than {bytes_max} bytes"))).await);
            }
            searched = allowed;
            self.fill().await?;
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        self.unread.reserve(READ_BYTES);
        match (&mut self.socket).take(READ_BYTES as u64).read_buf(&mut self.unread).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Resolves when the other side has closed the connection. What it sends until then stays to be read.
    pub async fn closed(&mut self) {
        while self.unread.len() < READ_BYTES {
            if self.fill().await.is_err() {
                return;
            }
        }
        std::future::pending().await
    }

    pub async fn write(&mut self, reply: Reply) -> io::Result<()> {
        let socket = &mut self.socket;
        let written = async {
            socket.write_all(reply.encode().as_bytes()).await?;
            socket.flush().await
        };
        tokio::time::timeout(self.write_timeout, written).await?
    }

    /// Writes the last reply of the connection.
    pub async fn end(&mut self, reply: Reply) -> io::Result<()> {
        self.write(reply).await?;
        tokio::time::timeout(self.write_timeout, self.socket.shutdown()).await?
    }

    /// Ends the connection with a problem, and returns it for the log.
    pub async fn refuse(&mut self, problem: Problem) -> io::Error {
        let error = io::Error::other(error_text(&problem));
        let _ = self.end(Reply::Error(problem)).await;
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lines_are_bounded_and_none_is_lost_by_waiting_for_the_end() {
        let (ours, mut theirs) = tokio::io::duplex(1024);
        let mut lines = Lines::new(ours, Duration::from_secs(60));
        theirs.write_all(b"INFO\r\nEND\nFLUSH\r\n").await.unwrap();
        theirs.shutdown().await.unwrap();
        lines.closed().await;
        assert_eq!(lines.read(6).await.unwrap(), b"INFO\r\n");
        assert_eq!(lines.read(6).await.unwrap(), b"END\n");
        assert!(lines.read(6).await.is_err(), "seven bytes passed for six");
        let mut told = String::new();
        theirs.read_to_string(&mut told).await.unwrap();
        assert_eq!(told, "-ERR invalid_request: the line is longer than 6 bytes\r\n");
    }

    #[test]
    fn no_reply_has_a_line_break_inside() {
        assert_eq!(Reply::Error(Problem::invalid("a\r\n+OK")).encode(), "-ERR invalid_request: a  +OK\r\n");
        assert_eq!(Reply::Json("[\r\n\"é\"]".into()).encode(), "$8\r\n[  \"é\"]\r\n");
    }
}
