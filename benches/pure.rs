//! Criterion benchmarks of code that does no I/O. Criterion compares the results with those of the
//! previous benchmark run.
//!
//! Run with `cargo bench -p boomerang --features criterion --bench pure`.

use std::hint::black_box;

use boomerang_core::timetable::{Context, Timetable, Zone};
use boomerang_core::{Callback, GroupId, ItemId, Outcome, Owner, Policy, Protocol, Retry, Slot};
use boomerang_rocksdb_build as _;
use boomerang_schema::format::Format;
use boomerang_schema::overlay::{Overlay, sort_writes};
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::{Batch, Create, Request, Settle};
use boomerang_store::memory::MemoryDisk;
use boomerang_wheel::{Wheel, WheelConfig};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};

const NOW_MS: u64 = 1_800_000_000_000;
const GROUP: GroupId = GroupId(1);
/// Requests per Raft log entry.
const REQUESTS: u64 = 1_000;
/// Timers in the timing wheel: few enough to fit in the CPU caches. The wheel crate's own benchmark
/// uses a million.
const TIMERS: u64 = 10_000;
/// Due times are spread over this duration after `NOW_MS`.
const SPREAD_MS: u64 = 10_000;

/// Deterministic pseudo-random due times and task IDs.
fn tasks(count: u64) -> impl Iterator<Item = (u64, ItemId)> {
    let bits = (0..count).map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    bits.map(|bits| (NOW_MS + 1 + bits % SPREAD_MS, ItemId::new(NOW_MS, Slot(0), bits)))
}

fn entry(now_ms: u64, request: impl Fn((u64, ItemId)) -> Request) -> Batch {
    let requests = tasks(REQUESTS).map(request).collect();
    Batch {
        format: Format::NEWEST,
        now_ms,
        watermark_ms: now_ms,
        history_per_namespace_max: u64::MAX,
        requests,
        ..Batch::default()
    }
}

fn creations() -> Batch {
    let callback = Callback::new(Protocol::Tcp, "127.0.0.1:9").unwrap();
    let create = |(due_ms, id)| {
        Request::Create(Create {
            id,
            owner: Owner::default(),
            client: "bench".parse().unwrap(),
            policy: 0,
            due_ms,
            is_delay: false,
            recurrence: None,
            tags: None,
            idempotency: None,
            sequence: None,
            payload: vec![7; 100].into(),
            headers: None,
            schedule: None,
            expires_after_ms: 0,
            over_quota: false,
            on_conflict: Default::default(),
            timetable: None,
        })
    };
    Batch {
        policies: vec![Policy { callback, retry: Retry::default(), dead_letter: None }],
        ..entry(NOW_MS, create)
    }
}

fn settles() -> Batch {
    entry(NOW_MS + SPREAD_MS, |(dispatched_ms, id)| {
        Request::Settle(Settle {
            id,
            occurrence: 0,
            attempt: 1,
            outcome: Outcome::Acknowledged,
            job_retries: 0,
            dispatched_ms,
            plan: None,
        })
    })
}

fn wheel(criterion: &mut Criterion) {
    let timers: Vec<_> = tasks(TIMERS).collect();
    let mut ids: Vec<_> = timers.iter().map(|(_, id)| *id).collect();
    ids.sort_unstable();
    let filled_wheel = || {
        let mut wheel = Wheel::new(WheelConfig::default(), NOW_MS);
        assert!(timers.iter().all(|&(due_ms, id)| wheel.insert(due_ms, id)));
        wheel
    };
    let cancel =
        |wheel: &mut Wheel<ItemId>| assert!(ids.iter().all(|id| wheel.cancel(id).is_some()));
    let expire = |wheel: &mut Wheel<ItemId>| {
        let mut expired_timers = Vec::with_capacity(timers.len());
        wheel.expire(NOW_MS + SPREAD_MS, usize::MAX, &mut expired_timers);
        expired_timers
    };
    criterion
        .benchmark_group("wheel")
        .throughput(Throughput::Elements(TIMERS))
        .bench_function("insert", |bencher| bencher.iter(filled_wheel))
        .bench_function("cancel", |bencher| {
            bencher.iter_batched_ref(filled_wheel, cancel, BatchSize::PerIteration)
        })
        .bench_function("expire", |bencher| {
            bencher.iter_batched_ref(filled_wheel, expire, BatchSize::PerIteration)
        });
}

fn apply(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(REQUESTS));
    let store = MemoryDisk::default().open();
    let mut meta = ShardMetaRow::default();
    for (name, batch, pending) in [("register", creations(), REQUESTS), ("settle", settles(), 0)] {
        let apply = |(mut meta, batch): (ShardMetaRow, Batch)| {
            let mut rows = Overlay::new(&store);
            black_box(boomerang_shard::apply(GROUP, &mut rows, &mut meta, batch).unwrap());
            assert_eq!(meta.pending, pending, "{name} should leave {pending} pending tasks");
            (meta, rows.into_writes())
        };
        group.bench_function(name, |bencher| {
            bencher.iter_batched(|| (meta, batch.clone()), apply, BatchSize::PerIteration)
        });
        // Store the result, so that the `settle` benchmark finds the created tasks.
        let (new_meta, writes) = apply((meta, batch));
        store.write_state(sort_writes(writes)).unwrap();
        meta = new_meta;
    }
}

fn codec(criterion: &mut Criterion) {
    let batch = creations();
    let bytes = batch.encode(0);
    criterion
        .benchmark_group("codec")
        .throughput(Throughput::Elements(REQUESTS))
        .bench_function("encode", |bencher| bencher.iter(|| black_box(&batch).encode(bytes.len())))
        .bench_function("decode", |bencher| {
            bencher.iter(|| Batch::decode(black_box(&bytes)).unwrap())
        });
}

fn cron(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("cron");
    let context = Context::new(Zone::bundled("Europe/Berlin").unwrap(), 0, NOW_MS);
    for (name, expression) in [("office hours", "*/5 9-17 * * MON-FRI"), ("leap day", "0 0 29 2 *")]
    {
        let timetable = Timetable::cron(expression);
        let compile = || black_box(&timetable).compile(&context).unwrap();
        let compiled = compile();
        group.bench_function(format!("compile {name}"), |bencher| bencher.iter(compile));
        group.bench_function(format!("next {name}"), |bencher| {
            bencher.iter(|| compiled.next_after(black_box(NOW_MS)))
        });
    }
}

criterion_group!(benches, wheel, apply, codec, cron);
criterion_main!(benches);
