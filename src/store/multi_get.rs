//! Batched reads that use an iterator instead of point lookups when the keys are close together.
//!
//! A point lookup checks the Bloom filter of every SST file, so a scan is often cheaper. Tasks that
//! are due together were usually created together, which makes their IDs adjacent. One seek plus
//! one step per key then finds their task rows. Most of these tasks have no cursor row, and a
//! single seek among the cursor rows can confirm that for all of them.
//!
//! If a scan has to skip too many unrelated rows, live or deleted, it stops. The remaining keys are
//! then read with point lookups.

use boomerang_schema::keys::Key;
use rocksdb::{AsColumnFamilyRef, DBWithThreadMode, Error, ErrorKind, MultiThreaded, ReadOptions};

type Db = DBWithThreadMode<MultiThreaded>;
type Values = Vec<Option<Vec<u8>>>;

/// A scan is used only if at least this many keys share a prefix. With fewer it would not pay off:
/// a seek costs about 15 lookups, and the scan may be abandoned.
const SCAN_KEYS_MIN: usize = 40;
/// Iterator steps allowed per key. This many steps cost about as much as one lookup.
const STEPS_PER_KEY: usize = 8;
/// Additional steps allowed, to cover gaps between the first keys.
const EXTRA_STEPS: usize = 32;
/// Maximum number of deleted or overwritten rows that one step may skip.
const SKIPPED_ROWS_MAX: u64 = 64;

/// Returns the values of `keys` in the same order, read from a consistent snapshot.
pub(crate) fn get_many(
    db: &Db,
    family: &impl AsColumnFamilyRef,
    keys: &[Key],
) -> Result<Values, Error> {
    if keys.iter().filter_map(Key::task_id_prefix).count() < SCAN_KEYS_MIN {
        return look_up(db, family, keys, &ReadOptions::default());
    }
    let snapshot = db.snapshot();
    let options = || {
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        options
    };
    let mut sorted: Vec<(&Key, usize)> = keys.iter().zip(0..).collect();
    sorted.sort_unstable();
    let mut values = vec![None; keys.len()];
    let mut rest = Vec::new();
    for same_prefix in sorted.chunk_by(|a, b| a.0.task_id_prefix() == b.0.task_id_prefix()) {
        let use_scan =
            same_prefix.len() >= SCAN_KEYS_MIN && same_prefix[0].0.task_id_prefix().is_some();
        let scanned =
            if use_scan { scan(db, family, same_prefix, options(), &mut values)? } else { 0 };
        rest.extend_from_slice(&same_prefix[scanned..]);
    }
    let found = look_up(db, family, rest.iter().map(|(key, _)| *key), &options())?;
    for ((_, index), value) in rest.into_iter().zip(found) {
        values[index] = value;
    }
    Ok(values)
}

fn look_up<'a>(
    db: &Db,
    family: &impl AsColumnFamilyRef,
    keys: impl IntoIterator<Item = &'a Key>,
    options: &ReadOptions,
) -> Result<Values, Error> {
    let values = db.batched_multi_get_cf_opt(family, keys, false, options);
    values.into_iter().map(|value| Ok(value?.map(|slice| slice.to_vec()))).collect()
}

/// Scans for the `sorted` keys, each paired with its index in `values`. Returns how many of the
/// leading keys were resolved.
fn scan(
    db: &Db,
    family: &impl AsColumnFamilyRef,
    sorted: &[(&Key, usize)],
    mut options: ReadOptions,
    values: &mut [Option<Vec<u8>>],
) -> Result<usize, Error> {
    let [(first, _), .., (last, _)] = sorted else { return Ok(0) };
    // Without total order, the seek would skip files whose Bloom filter does not contain the first
    // key.
    options.set_total_order_seek(true);
    options.set_iterate_upper_bound(last.join(&[0]).into_bytes());
    options.set_max_skippable_internal_keys(SKIPPED_ROWS_MAX);
    let mut rows = db.raw_iterator_cf_opt(family, options);
    rows.seek(first);
    let mut steps = 0;
    for (resolved_keys, (key, index)) in sorted.iter().enumerate() {
        while rows.key().is_some_and(|current| current < key.as_ref()) {
            if steps >= EXTRA_STEPS + resolved_keys * STEPS_PER_KEY {
                return Ok(resolved_keys);
            }
            steps += 1;
            rows.next();
        }
        let Some((current, value)) = rows.item() else {
            return match rows.status() {
                // There are no more rows up to the last key.
                Ok(()) => Ok(sorted.len()),
                Err(error) if error.kind() == ErrorKind::Incomplete => Ok(resolved_keys),
                Err(error) => Err(error),
            };
        };
        values[*index] = (current == key.as_ref()).then(|| value.to_vec());
    }
    Ok(sorted.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_stops_after_skipping_too_many_rows() {
        let temp = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        let db = Db::open_cf(&options, temp.path(), ["default"]).unwrap();
        let family = db.cf_handle("default").unwrap();
        let key = |n: u16| Key::from_stored(n.to_be_bytes().to_vec());
        (0..400).for_each(|n| db.put(key(n), []).unwrap());
        (200..300).for_each(|n| db.delete(key(n)).unwrap());
        for (case, numbers, expected) in [
            ("adjacent", [0, 1, 5, 20], 4),
            ("absent", [500, 600, 700, 800], 4),
            ("live rows between", [0, 1, 150, 151], 2),
            ("deleted rows between", [198, 199, 300, 301], 2),
        ] {
            let keys = numbers.map(key);
            let sorted: Vec<_> = keys.iter().zip(0..).collect();
            let scanned =
                scan(&db, &family, &sorted, ReadOptions::default(), &mut [const { None }; 4])
                    .unwrap();
            assert_eq!(scanned, expected, "{case}");
        }
    }
}
