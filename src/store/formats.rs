//! The storage formats that this node reads and writes.

use std::sync::atomic::{AtomicU8, Ordering};

use boomerang_faults::Fault;
use boomerang_schema::format::{Format, FormatError};

use crate::data_dir::FormatFile;

/// Those of one node.
#[derive(Debug)]
pub struct Formats {
    known: Format,
    written: AtomicU8,
    /// Where it is kept; `None` is nowhere.
    folder: Option<FormatFile>,
}

impl Formats {
    /// Of a node that has written up to `written`, and knows those up to `known`.
    pub fn new(known: Format, written: Format, folder: Option<FormatFile>) -> Self {
        Self { known, written: AtomicU8::new(written.0), folder }
    }

    /// The newest that this node can read.
    pub fn known(&self) -> Format {
        self.known
    }

    /// What is written from now on.
    pub fn written(&self) -> Format {
        if Fault::WriteUnagreed.is_on() {
            return self.known;
        }
        Format(self.written.load(Ordering::Acquire))
    }

    /// Refuses a format that this node cannot read.
    pub fn check(&self, format: Format) -> Result<(), FormatError> {
        if format > self.known {
            return Err(FormatError::Newer { met: format.0, known: self.known.0 });
        }
        Ok(())
    }

    /// To be called before something of this format is stored: writes it as well from now on. Refuses what is not known.
    /// Waits for the disk, once for each format in the life of a data folder.
    pub fn meet(&self, format: Format) -> Result<(), FormatError> {
        if format <= self.written() {
            return Ok(());
        }
        self.check(format)?;
        if let Some(folder) = &self.folder {
            folder.raise(format).map_err(FormatError::Folder)?;
        }
        self.written.fetch_max(format.0, Ordering::AcqRel);
        Ok(())
    }
}

/// Of what nobody keeps: all that this release knows.
impl Default for Formats {
    fn default() -> Self {
        Self::new(Format::NEWEST, Format::NEWEST, None)
    }
}
