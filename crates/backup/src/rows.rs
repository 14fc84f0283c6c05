//! The framing of rows in pages and chunks.

/// Iterates over the keys and values in a chunk. Stops at a truncated row.
pub struct Rows<'a>(pub &'a [u8]);

impl<'a> Iterator for Rows<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, rest) = split_field(self.0)?;
        let (value, rest) = split_field(rest)?;
        self.0 = rest;
        Some((key, value))
    }
}

fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

/// Checks the framing and order of one shard's rows.
#[derive(Default)]
pub(crate) struct RowChecker {
    last_key: Vec<u8>,
}

impl RowChecker {
    /// Checks the shard's next rows and returns their number.
    pub(crate) fn check(&mut self, bytes: &[u8]) -> Result<u64, &'static str> {
        let mut rows = Rows(bytes);
        let mut count = 0;
        let mut last_key = self.last_key.as_slice();
        for (key, _) in rows.by_ref() {
            if key <= last_key {
                return Err("its rows are out of order");
            }
            last_key = key;
            count += 1;
        }
        if !rows.0.is_empty() {
            return Err("its last row is truncated");
        }
        self.last_key = last_key.to_vec();
        Ok(count)
    }
}
