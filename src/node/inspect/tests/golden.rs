//! Detects accidental encoding changes. The shard's golden test covers jobs and workflows.

use std::fmt::Write;

use boomerang_schema::codec::assert_golden;
use boomerang_schema::keys::Key;
use boomerang_store::StorePart;
use boomerang_store::memory::MemoryDisk;
use data_encoding::HEXLOWER;

use super::{feed_samples, fill, schedule_samples};
use crate::inspect::line::Line;

#[test]
fn encoding_is_unchanged() {
    let store = MemoryDisk::default().open();
    let mut text = String::new();
    fill(&store);
    schedule_samples::fill(&store);
    feed_samples::fill(&store);
    for part in [StorePart::State, StorePart::Log] {
        let mut rows = store.pin(part, &Key::first(), None);
        while let Some((key, value)) = rows.next().unwrap() {
            assert!(!Line::new(part, key, value).is_corrupt());
            writeln!(text, "{part:?} {} {}", HEXLOWER.encode(key), HEXLOWER.encode(value)).unwrap();
        }
    }
    assert_golden(concat!(env!("CARGO_MANIFEST_DIR"), "/src/node/inspect/tests/golden.txt"), &text);
}
