//! The format of the log's records. Integers are little-endian.
//!
//! ```text
//!   record   checksum:4  length:4  sequence:8  oldest:8  change...
//!   sync     checksum:4  length:4  sequence:8  oldest:8  durable:8
//!   put      0  length:4  key    length:4  value
//!   delete   1  length:4  from   length:4  until
//! ```
//!
//! The checksum is a CRC-32 of the rest of the record, and starts from the segment's random *salt*.
//! Whatever a recycled segment held before is therefore invalid, even if a client has put something
//! that looks like a record into a payload.

const CHECKSUM_BYTES: usize = 4;
pub const HEADER_BYTES: usize = 24;
/// The size of a change without its two fields.
pub const CHANGE_BYTES: usize = 9;
/// The size of a sync record's body, which is too small for a change.
const DURABLE_BYTES: usize = 8;
const PUT: u8 = 0;
const DELETE_RANGE: u8 = 1;

#[derive(Clone, Copy)]
pub enum Change<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    DeleteRange { from: &'a [u8], until: &'a [u8] },
}

impl<'a> Change<'a> {
    fn parts(self) -> (u8, [&'a [u8]; 2]) {
        match self {
            Self::Put { key, value } => (PUT, [key, value]),
            Self::DeleteRange { from, until } => (DELETE_RANGE, [from, until]),
        }
    }

    /// The encoded size. The value of a put is at the end.
    pub fn bytes(self) -> usize {
        let (_, [first, second]) = self.parts();
        CHANGE_BYTES + first.len() + second.len()
    }
}

/// One atomic write.
pub struct Record<'a> {
    /// Counts the records in the log's lifetime, from 1.
    pub sequence: u64,
    /// The sequence number of the oldest record that the log still needs.
    pub oldest: u64,
    pub changes: Vec<Change<'a>>,
    /// Set in a *sync record*, which has no changes: the sequence number of the last record that was
    /// durable before this one was written.
    pub durable: Option<u64>,
}

fn checksum(salt: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    hasher.update(bytes);
    hasher.finalize()
}

pub fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a segment is smaller than 4 GiB")
}

impl<'a> Record<'a> {
    pub fn bytes(&self) -> usize {
        let change_bytes: usize = self.changes.iter().map(|change| change.bytes()).sum();
        HEADER_BYTES + change_bytes + self.durable.map_or(0, |_| DURABLE_BYTES)
    }

    pub fn encode(&self, salt: u32, output: &mut Vec<u8>) {
        let start = output.len();
        output.reserve(self.bytes());
        output.extend([0; CHECKSUM_BYTES]);
        output.extend(to_u32(self.bytes() - HEADER_BYTES).to_le_bytes());
        output.extend(self.sequence.to_le_bytes());
        output.extend(self.oldest.to_le_bytes());
        output.extend(self.durable.into_iter().flat_map(u64::to_le_bytes));
        for change in &self.changes {
            let (kind, fields) = change.parts();
            output.push(kind);
            for field in fields {
                output.extend(to_u32(field.len()).to_le_bytes());
                output.extend_from_slice(field);
            }
        }
        let (stored, rest) = output[start..].split_at_mut(CHECKSUM_BYTES);
        stored.copy_from_slice(&checksum(salt, rest).to_le_bytes());
    }

    /// Decodes the record at the start of `input`, or returns `None` if there is no valid one.
    pub fn decode(salt: u32, input: &'a [u8]) -> Option<Self> {
        let mut rest = input;
        let stored = u32::from_le_bytes(take(&mut rest)?);
        let length = u32::from_le_bytes(take(&mut rest)?) as usize;
        let sequence = u64::from_le_bytes(take(&mut rest)?);
        let oldest = u64::from_le_bytes(take(&mut rest)?);
        let mut body = rest.get(..length)?;
        if sequence == 0 || stored != checksum(salt, &input[CHECKSUM_BYTES..HEADER_BYTES + length])
        {
            return None;
        }
        let durable = if length == DURABLE_BYTES { take(&mut body) } else { None };
        let mut changes = Vec::new();
        while let Some([kind]) = take(&mut body) {
            let (first, second) = (take_field(&mut body)?, take_field(&mut body)?);
            changes.push(match kind {
                PUT => Change::Put { key: first, value: second },
                DELETE_RANGE => Change::DeleteRange { from: first, until: second },
                _ => return None,
            });
        }
        Some(Self { sequence, oldest, changes, durable: durable.map(u64::from_le_bytes) })
    }

    /// Returns a substitute for the damaged record number `sequence` at the start of `input`, if
    /// the next record follows so closely that the damaged one cannot have had any changes.
    pub fn replace_empty(salt: u32, input: &'a [u8], sequence: u64) -> Option<Self> {
        // Try the sizes of an empty record and of a sync record.
        [None, Some(0)].into_iter().find_map(|durable| {
            let empty = Self { sequence, oldest: 0, changes: Vec::new(), durable };
            let next = Self::decode(salt, input.get(empty.bytes()..)?)?;
            (next.sequence == sequence + 1).then_some(Self { oldest: next.oldest, ..empty })
        })
    }
}

/// The highest sequence number that a sync record anywhere in `input` calls durable, or 0. Only
/// short records are verified, so no payload can make the search slow.
pub fn find_durable(salt: u32, input: &[u8]) -> u64 {
    let length = to_u32(DURABLE_BYTES).to_le_bytes();
    let mut highest = 0;
    let mut start = 0;
    while start + HEADER_BYTES + DURABLE_BYTES <= input.len() {
        let at = start + CHECKSUM_BYTES;
        if input[at] == length[0] && input[at..].starts_with(&length) {
            let record = Record::decode(salt, &input[start..]);
            highest = highest.max(record.and_then(|record| record.durable).unwrap_or(0));
        }
        start += 1;
    }
    highest
}

fn take<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

fn take_field<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(take(input)?);
    input.split_off(..length as usize)
}
