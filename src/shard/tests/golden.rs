//! Detects accidental changes to the commands and rows of jobs and workflows. The golden test of
//! `inspect` covers the other types.

use std::collections::BTreeMap;
use std::fmt::Write;

use boomerang_schema::codec::assert_golden;
use data_encoding::HEXLOWER;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sha2::{Digest, Sha256};

use crate::jobs::deletion;
use crate::jobs::tests::{TestShard, flow_control, replay, steps};
use crate::workflows::tests::sample_log;

/// The golden file holds one hash per Raft log, which covers the log and the rows that it produces.
/// It also holds one row of each kind, which the tests of `inspect` read.
#[test]
fn encoding_is_unchanged() {
    let mut logs = vec![
        sample_log(),
        deletion::tests::after_deletion().log,
        flow_control::sample_log(),
        steps::sample_log(),
    ];
    for mut rng in (0..5).map(StdRng::seed_from_u64) {
        logs.push(TestShard::simulate(300, &mut rng).unwrap().log);
    }
    let mut text = String::new();
    let mut by_tag = BTreeMap::new();
    for log in logs {
        let mut hash = Sha256::new_with_prefix(log.concat());
        for (key, value) in replay(&log).0 {
            let key: &[u8] = key.as_ref();
            let line = format!("row {} {}\n", HEXLOWER.encode(key), HEXLOWER.encode(&value));
            hash.update(&line);
            if matches!(key[2], 28..=42 | 50..=66 | 71..=73 | 90..=98 | 113..=116) {
                by_tag.entry(key[2]).or_insert(line);
            }
        }
        writeln!(text, "log {}", HEXLOWER.encode(&hash.finalize())).unwrap();
    }
    assert_eq!(by_tag.len(), 46, "the logs must produce rows of every kind: {:?}", by_tag.keys());
    text.extend(by_tag.into_values());
    assert_golden(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden.txt"), &text);
}
