//! Limits on sizes and numbers, with one wording for their errors.

use std::ops::RangeInclusive;

use super::Invalid;

/// Rejects a size above `max`. `unit` is what the size counts, such as `bytes`.
pub fn check_limit(field: &str, size: usize, max: usize, unit: &str) -> Result<(), Invalid> {
    if size > max {
        return Err(Invalid::new(field, format!("{size} {unit}, the limit is {max}")));
    }
    Ok(())
}

/// Rejects a value outside `range`. `None` is accepted.
pub(crate) fn check_range(
    field: &str,
    value: impl Into<Option<u64>>,
    range: RangeInclusive<u64>,
) -> Result<(), Invalid> {
    let Some(value) = value.into().filter(|value| !range.contains(value)) else { return Ok(()) };
    let (min, max) = range.into_inner();
    Err(Invalid::new(field, format!("must be from {min} to {max}, not {value}")))
}

/// The first `bytes_max` bytes of `text`, or fewer if that would split a character.
pub fn truncated(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Like [`truncated`], for an owned string.
pub fn truncate_utf8(mut text: String, bytes_max: usize) -> String {
    text.truncate(truncated(&text, bytes_max).len());
    text
}
