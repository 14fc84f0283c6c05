//! Wire format: reads commands as lines and writes replies in the Redis encoding (RESP).

use std::io;
use std::time::Duration;

use boomerang_service::problem::Problem;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Claim;

/// Size of one socket read. Also limits how much input is buffered while a `FETCH` waits for a job.
const READ_BYTES: usize = 4 * 1024;
/// Maximum length of an error text. It is limited because an error may quote client input.
const ERROR_CHARS_MAX: usize = 1024;

/// The response to one command.
#[derive(Debug)]
pub(super) enum Reply {
    Ok,
    /// The server greeting, with its JSON argument.
    Hi(String),
    Json(String),
    /// A fetched job. The claim is used to release it if the write fails.
    Job {
        json: String,
        claim: Claim,
    },
    /// No job is available.
    NoJob,
    Error(Problem),
}

impl Reply {
    /// The memory that writing the reply takes, unless that is small.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Json(json) | Self::Job { json, .. } => 2 * json.len(),
            _ => 0,
        }
    }

    fn encode(&self) -> String {
        match self {
            Self::Ok => "+OK\r\n".to_owned(),
            Self::Hi(json) => format!("+HI {json}\r\n"),
            // Some clients read by line and ignore the length, so replace line breaks. This is safe
            // because an unescaped line break in JSON is always whitespace.
            Self::Json(json) | Self::Job { json, .. } => {
                format!("${}\r\n{}\r\n", json.len(), json.replace(['\r', '\n'], " "))
            }
            Self::NoJob => "$-1\r\n".to_owned(),
            Self::Error(problem) => format!("-ERR {}\r\n", error_text(problem)),
        }
    }
}

/// Formats a problem as a single line that starts with its error code.
pub(super) fn error_text(problem: &Problem) -> String {
    let text: String = problem.text.chars().take(ERROR_CHARS_MAX).collect();
    format!("{}: {}", problem.code.name(), text.replace(char::is_control, " "))
}

/// A socket that is read line by line.
pub(super) struct Lines<S> {
    socket: S,
    buffer: Vec<u8>,
    write_timeout: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Lines<S> {
    pub fn new(socket: S, write_timeout: Duration) -> Self {
        Self { socket, buffer: Vec::new(), write_timeout }
    }

    /// Reads the next line, including its terminator. If the line exceeds `bytes_max`, sends an
    /// error reply, closes the connection and returns an error.
    pub async fn read(&mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let Some(length) = self.buffer_line(bytes_max).await? else {
            let problem = Problem::malformed(format!("the line is longer than {bytes_max} bytes"));
            return Err(self.reject(problem).await);
        };
        // The returned line takes over the allocation, so an idle connection does not hold a large
        // buffer.
        let rest = self.buffer.split_off(length);
        Ok(std::mem::replace(&mut self.buffer, rest))
    }

    /// Buffers the next line and returns its length, or `None` if it exceeds `bytes_max`.
    pub async fn buffer_line(&mut self, bytes_max: usize) -> io::Result<Option<usize>> {
        let mut searched = 0;
        loop {
            let allowed = self.buffer.len().min(bytes_max);
            let end = self.buffer[searched..allowed].iter().position(|byte| *byte == b'\n');
            if end.is_some() || allowed == bytes_max {
                return Ok(end.map(|offset| searched + offset + 1));
            }
            searched = allowed;
            self.fill().await?;
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        self.buffer.reserve(READ_BYTES);
        match (&mut self.socket).take(READ_BYTES as u64).read_buf(&mut self.buffer).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Resolves when the peer closes the connection. Data received in the meantime is buffered for
    /// `read`. Once [`READ_BYTES`] are buffered, this stops reading and never resolves.
    pub async fn closed(&mut self) {
        while self.buffer.len() < READ_BYTES {
            if self.fill().await.is_err() {
                return;
            }
        }
        std::future::pending().await
    }

    pub async fn write(&mut self, reply: Reply) -> io::Result<()> {
        let socket = &mut self.socket;
        let write = async {
            socket.write_all(reply.encode().as_bytes()).await?;
            socket.flush().await
        };
        tokio::time::timeout(self.write_timeout, write).await?
    }

    /// Writes a final reply and shuts down the socket.
    pub async fn close_with(&mut self, reply: Reply) -> io::Result<()> {
        self.write(reply).await?;
        tokio::time::timeout(self.write_timeout, self.socket.shutdown()).await?
    }

    /// Sends `problem` as the final reply and returns it as an I/O error for logging.
    pub async fn reject(&mut self, problem: Problem) -> io::Error {
        let error = io::Error::other(error_text(&problem));
        let _ = self.close_with(Reply::Error(problem)).await;
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn enforces_line_limit_and_keeps_data_read_while_awaiting_close() {
        let (server, mut client) = tokio::io::duplex(1024);
        let mut lines = Lines::new(server, Duration::from_secs(60));
        client.write_all(b"INFO\r\nEND\nFLUSH\r\n").await.unwrap();
        client.shutdown().await.unwrap();
        lines.closed().await;
        assert_eq!(lines.read(6).await.unwrap(), b"INFO\r\n");
        assert_eq!(lines.read(6).await.unwrap(), b"END\n");
        assert!(lines.read(6).await.is_err(), "a 7-byte line should exceed the 6-byte limit");
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "-ERR invalid_request: the line is longer than 6 bytes\r\n");
    }

    #[test]
    fn line_breaks_in_replies_are_replaced() {
        assert_eq!(
            Reply::Error(Problem::malformed("a\r\n+OK")).encode(),
            "-ERR invalid_request: a  +OK\r\n"
        );
        assert_eq!(Reply::Json("[\r\n\"é\"]".into()).encode(), "$8\r\n[  \"é\"]\r\n");
    }
}
