//! Many rows of RocksDB by their keys, read with an iterator where they lie close together.
//!
//! A lookup asks the filter of every file, for each key. But tasks that are due together were mostly registered together, so their
//! ids are neighbours, and most have no cursor: one seek and a step for each finds the tasks, and one more seek shows that there
//! are no cursors. A walk that meets too many other rows, live or removed, ends, and the remaining keys are looked up.

use boomerang_schema::keys::Key;
use rocksdb::{AsColumnFamilyRef, DBWithThreadMode, Error, ErrorKind, MultiThreaded, ReadOptions};

type Db = DBWithThreadMode<MultiThreaded>;
type Values = Vec<Option<Vec<u8>>>;

/// The fewest keys of one kind that are walked to: a seek costs as much as some fifteen lookups, and may be in vain.
const WALKED_KEYS_MIN: usize = 40;
/// Steps that a walk is granted for each key, about the cost of a lookup.
const STEPS_PER_KEY: usize = 8;
/// Steps that it is granted besides, for gaps among the first keys.
const STEPS_AHEAD: usize = 32;
/// Removed or overwritten rows that one step passes over, at most.
const HIDDEN_ROWS_MAX: u64 = 64;

/// The values of `keys`, in their order and as of one moment.
pub(crate) fn get_many(db: &Db, family: &impl AsColumnFamilyRef, keys: &[Key]) -> Result<Values, Error> {
    if keys.iter().filter_map(Key::before_task_id).count() < WALKED_KEYS_MIN {
        return look_up(db, family, keys, &ReadOptions::default());
    }
    let moment = db.snapshot();
    let options = || {
        let mut options = ReadOptions::default();
        options.set_snapshot(&moment);
        options
    };
    let mut sorted: Vec<(&Key, usize)> = keys.iter().zip(0..).collect();
    sorted.sort_unstable();
    let mut values = vec![None; keys.len()];
    let mut rest = Vec::new();
    for kind in sorted.chunk_by(|a, b| a.0.before_task_id() == b.0.before_task_id()) {
        let is_walked = kind.len() >= WALKED_KEYS_MIN && kind[0].0.before_task_id().is_some();
        let walked = if is_walked { walk(db, family, kind, options(), &mut values)? } else { 0 };
        rest.extend_from_slice(&kind[walked..]);
    }
    let found = look_up(db, family, rest.iter().map(|(key, _)| *key), &options())?;
    for ((_, place), value) in rest.into_iter().zip(found) {
        values[place] = value;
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

/// Fills in `values` for the first of the `sorted` keys, each of which comes with its place there; returns for how many.
fn walk(
    db: &Db,
    family: &impl AsColumnFamilyRef,
    sorted: &[(&Key, usize)],
    mut options: ReadOptions,
    values: &mut [Option<Vec<u8>>],
) -> Result<usize, Error> {
    let [(first, _), .., (last, _)] = sorted else { return Ok(0) };
    // Or the seek would leave out the files whose filter does not know the first key.
    options.set_total_order_seek(true);
    options.set_iterate_upper_bound(last.join(&[0]).into_bytes());
    options.set_max_skippable_internal_keys(HIDDEN_ROWS_MAX);
    let mut rows = db.raw_iterator_cf_opt(family, options);
    rows.seek(first);
    let mut steps = 0;
    for (done, (key, place)) in sorted.iter().enumerate() {
        while rows.key().is_some_and(|at| at < key.as_ref()) {
            if steps >= STEPS_AHEAD + done * STEPS_PER_KEY {
                return Ok(done);
            }
            steps += 1;
            rows.next();
        }
        let Some((at, value)) = rows.item() else {
            return match rows.status() {
                // No row is left up to the last key.
                Ok(()) => Ok(sorted.len()),
                Err(error) if error.kind() == ErrorKind::Incomplete => Ok(done),
                Err(error) => Err(error),
            };
        };
        values[*place] = (at == key.as_ref()).then(|| value.to_vec());
    }
    Ok(sorted.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_ends_where_it_meets_many_other_rows() {
        let temp = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        let db = Db::open_cf(&options, temp.path(), ["default"]).unwrap();
        let family = db.cf_handle("default").unwrap();
        let key = |n: u16| Key::from_stored(n.to_be_bytes().to_vec());
        (0..400).for_each(|n| db.put(key(n), []).unwrap());
        (200..300).for_each(|n| db.delete(key(n)).unwrap());
        for (case, numbers, expected) in [
            ("neighbours", [0, 1, 5, 20], 4),
            ("absent", [500, 600, 700, 800], 4),
            ("live rows between", [0, 1, 150, 151], 2),
            ("removed rows between", [198, 199, 300, 301], 2),
        ] {
            let keys = numbers.map(key);
            let sorted: Vec<_> = keys.iter().zip(0..).collect();
            let walked = walk(&db, &family, &sorted, ReadOptions::default(), &mut [const { None }; 4]).unwrap();
            assert_eq!(walked, expected, "{case}");
        }
    }
}
