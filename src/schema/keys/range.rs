//! Typed scans.

use std::marker::PhantomData;
use std::ops::ControlFlow;

use boomerang_core::GroupId;

use super::fields::Field;
use super::{Key, RowKey, Rows};
use crate::codec;
use crate::error::StoreError;
use crate::table::{RowKind, StateRow};

/// Bytes preallocated for the fields of a range's start.
const FIELD_BYTES: usize = 72;

/// A key and its value.
pub type BorrowedRow<'a> = (&'a [u8], &'a [u8]);

/// Returns whether the scan continues.
pub type RowVisitor<'a> = &'a mut dyn FnMut(BorrowedRow<'_>) -> ControlFlow<()>;

/// Ordered access to stored rows. `from` must be less than `until`.
pub trait ScanRows: Rows {
    /// Calls `visitor` for each row in `from..until`, in key order, until it returns `Break`.
    fn visit(&self, from: &Key, until: &Key, visitor: RowVisitor<'_>) -> Result<(), StoreError>;

    /// Returns the last `limit` rows in `from..until`, in descending key order.
    #[allow(clippy::type_complexity, reason = "an alias would hide that these are plain bytes")]
    fn last_rows(
        &self,
        from: &Key,
        until: &Key,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, StoreError>;
}

/// The rows of kind `K` in `from..until`. Narrow it by its fields first, and then by its bounds:
///
/// ```text
/// table::ByClient::range(group).owner(owner).below(now_ms).scan(store, 100)
/// ```
#[derive(Debug, Clone)]
pub struct KeyRange<K> {
    pub from: Key,
    pub until: Key,
    /// Length of the start of `from` that all keys in the range share.
    prefix_bytes: usize,
    kind: PhantomData<K>,
}

impl<K: RowKind> KeyRange<K> {
    pub(crate) fn all(group: GroupId) -> Self {
        Self::with_prefix(Key::start(group, K::TAG, FIELD_BYTES))
    }

    fn with_prefix(from: Key) -> Self {
        let until = Key(prefix_end(&from.0).expect("no tag is 255"));
        Self { prefix_bytes: from.0.len(), from, until, kind: PhantomData }
    }

    /// Keeps the rows whose next field is, or starts with, `value`.
    pub fn with<F: Field>(mut self, value: F::Arg<'_>) -> Self {
        F::write(value, &mut self.from.0);
        Self::with_prefix(self.from)
    }

    /// Keeps the rows whose next field, which starts with a `u64`, is at least `number`.
    pub fn at_least(self, number: u64) -> Self {
        let bound = self.bound(number);
        self.start_at(bound)
    }

    /// Keeps the rows whose next field, which starts with a `u64`, is less than `number`.
    pub fn below(self, number: u64) -> Self {
        let bound = self.bound(number);
        self.end_before(bound)
    }

    fn bound(&self, number: u64) -> Key {
        Key([&self.from.0[..self.prefix_bytes], &number.to_be_bytes()].concat())
    }

    pub fn start_at(self, key: impl Into<Key>) -> Self {
        Self { from: self.from.max(key.into()), ..self }
    }

    pub fn start_after(self, key: RowKey<K>) -> Self {
        self.start_at(key.join(&[0]))
    }

    pub fn end_before(self, key: impl Into<Key>) -> Self {
        Self { until: self.until.min(key.into()), ..self }
    }

    /// Whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        self.from >= self.until
    }
}

impl<K: StateRow> KeyRange<K> {
    /// Returns the first `limit` rows and removes them from the range, so that the next call
    /// returns the next page. The range is empty after a page with fewer rows.
    pub fn scan(
        &mut self,
        rows: &dyn ScanRows,
        limit: usize,
    ) -> Result<Vec<(K, K::Value)>, StoreError> {
        let mut page = Vec::new();
        if limit == 0 {
            return Ok(page);
        }
        let mut next = None;
        visit(rows, &self.from, &self.until, &mut |key, value| {
            page.push((parse(key)?, codec::decode(value)?));
            if page.len() == limit {
                next = Some(Key([key, &[0]].concat()));
            }
            Ok(next.is_none())
        })?;
        match next {
            Some(next) => self.from = next,
            None => self.until = Key::first(),
        }
        Ok(page)
    }

    /// Like [`Self::scan`], but for the last rows, in descending key order.
    pub fn scan_back(
        &mut self,
        rows: &dyn ScanRows,
        limit: usize,
    ) -> Result<Vec<(K, K::Value)>, StoreError> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let page = rows.last_rows(&self.from, &self.until, limit)?;
        let last = page.last().filter(|_| page.len() == limit);
        self.until = last.map_or_else(Key::first, |(key, _)| Key(key.clone()));
        page.iter().map(|(key, value)| Ok((parse(key)?, codec::decode(value)?))).collect()
    }

    pub fn all_rows(mut self, rows: &dyn ScanRows) -> Result<Vec<(K, K::Value)>, StoreError> {
        self.scan(rows, usize::MAX)
    }

    pub fn first(mut self, rows: &dyn ScanRows) -> Result<Option<(K, K::Value)>, StoreError> {
        Ok(self.scan(rows, 1)?.pop())
    }

    /// Calls `visitor` for each row, in key order, while it returns true. The visitor must not call
    /// the store.
    pub fn visit(
        &self,
        rows: &dyn ScanRows,
        mut visitor: impl FnMut(K, K::Value) -> bool,
    ) -> Result<(), StoreError> {
        self.visit_encoded(rows, |key, value| Ok(visitor(key, codec::decode(value)?)))
    }

    /// Like [`Self::visit`], without decoding the values.
    pub fn visit_encoded(
        &self,
        rows: &dyn ScanRows,
        mut visitor: impl FnMut(K, &[u8]) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        visit(rows, &self.from, &self.until, &mut |key, value| visitor(parse(key)?, value))
    }
}

#[allow(clippy::type_complexity, reason = "an alias would hide that this is a plain visitor")]
fn visit(
    rows: &dyn ScanRows,
    from: &Key,
    until: &Key,
    visitor: &mut dyn FnMut(&[u8], &[u8]) -> Result<bool, StoreError>,
) -> Result<(), StoreError> {
    let mut result = Ok(true);
    if from < until {
        rows.visit(from, until, &mut |(key, value)| {
            result = visitor(key, value);
            if let Ok(true) = result { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    result.map(drop)
}

fn parse<K: RowKind>(key: &[u8]) -> Result<K, StoreError> {
    let fields = key.get(size_of::<GroupId>() + K::TAG.len()..);
    fields.and_then(K::parse).ok_or_else(|| StoreError::corrupt(K::NAME, "a key is malformed"))
}

/// The exclusive upper bound of all keys that start with `prefix`, or `None` if there is none.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = prefix.to_vec();
    while let Some(last) = bytes.pop() {
        if last < u8::MAX {
            bytes.push(last + 1);
            return Some(bytes);
        }
    }
    None
}
