//! Writes the log on its own thread, so that a blocked stderr cannot block the node. stderr may be
//! a file on a hung disk, or a pipe that nothing reads.
//!
//! A caller normally waits until its line is written, so a crash loses no lines. Once a wait has
//! timed out, callers only queue their lines until the thread has caught up. The urgent threads
//! never wait.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_base::threads;
use boomerang_core::locks::{Condvar, Mutex, MutexGuard};

const LINE_TIMEOUT: Duration = Duration::from_millis(100);
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Lines are dropped while this much is queued.
const QUEUED_BYTES_MAX: usize = 1024 * 1024;

#[derive(Default)]
struct Queue {
    text: Vec<u8>,
    lines_queued: u64,
    lines_written: u64,
    /// Lines dropped since the thread last took `text`.
    lines_dropped: u64,
    is_behind: bool,
}

#[derive(Default)]
pub(crate) struct LogWriter {
    queue: Mutex<Queue>,
    queued: Condvar,
    written: Condvar,
}

impl LogWriter {
    /// Starts a thread that writes to `output` until the process exits.
    pub fn start(output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let writer = Arc::new(Self::default());
        let shared = writer.clone();
        std::thread::Builder::new().name("log-writer".into()).spawn(move || shared.run(output))?;
        Ok(writer)
    }

    /// Queues one whole line.
    pub fn write(&self, line: &[u8]) {
        let mut queue = self.queue.lock();
        if queue.text.len() >= QUEUED_BYTES_MAX {
            queue.lines_dropped += 1;
            return;
        }
        queue.text.extend_from_slice(line);
        queue.lines_queued += 1;
        self.queued.notify_one();
        if !queue.is_behind && !threads::is_urgent() {
            self.wait_until_written(queue, LINE_TIMEOUT);
        }
    }

    /// Waits a short time for the queued lines. Call it before the process exits.
    pub fn finish(&self) {
        self.wait_until_written(self.queue.lock(), EXIT_TIMEOUT);
    }

    fn run(&self, mut output: impl Write) {
        loop {
            let mut queue = self.queue.lock();
            while queue.lines_written == queue.lines_queued {
                queue.is_behind = false;
                queue = self.queued.wait(queue);
            }
            let text = std::mem::take(&mut queue.text);
            let lines = queue.lines_queued;
            let dropped = std::mem::take(&mut queue.lines_dropped);
            drop(queue);
            // There is nowhere to report an error.
            let _ = output.write_all(&text);
            if dropped > 0 {
                let _ = output.write_all(boomerang_log::dropped_lines_notice(dropped).as_bytes());
            }
            self.queue.lock().lines_written = lines;
            self.written.notify_all();
        }
    }

    fn wait_until_written(&self, mut queue: MutexGuard<'_, Queue>, timeout: Duration) {
        let lines = queue.lines_queued;
        let started = Instant::now();
        while queue.lines_written < lines {
            let Some(remaining) = timeout.checked_sub(started.elapsed()) else {
                queue.is_behind = true;
                return;
            };
            queue = self.written.wait_timeout(queue, remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn blocked_output_drops_lines_instead_of_blocking() {
        let (pipe, output) = io::pipe().unwrap();
        let writer = LogWriter::start(output).unwrap();
        let line = format!("{}\n", "x".repeat(1_023));
        let total = 4 * QUEUED_BYTES_MAX / line.len();
        for _ in 0..total {
            writer.write(line.as_bytes());
        }
        let mut accounted = 0;
        let mut dropped = 0;
        let mut lines = BufReader::new(pipe).lines();
        while accounted < total {
            let text = lines.next().unwrap().unwrap();
            let count = text.split_once("count=").map(|(_, count)| count.parse::<usize>().unwrap());
            accounted += count.unwrap_or(1);
            dropped += count.unwrap_or(0);
        }
        assert!(accounted == total && dropped > 0, "{dropped} of {accounted} lines were dropped");
    }
}
