#!/bin/bash
# Runs the benchmarks that bench.sh does not cover, and prints one JSON object per line.
#
# Single node: idle cost, memory, startup time, lateness by protocol, registration (pipelined, over
# TLS, batched and with idempotency keys), dispatch of many tasks that are due at once (`drain`),
# lists, fairness, jobs, workflows, cron and backups. Three nodes: batches, lateness, namespace
# isolation, ten failovers and idle cost. See bench-rest.sh for HTTP versus TCP, and
# `make bench-peers` for BullMQ and NATS.
#
# Each measurement starts its own nodes. Needs the release build (`make bench-build`) and an idle
# machine. BIN overrides the directory of the binaries. RUNS (default 3) is the number of
# repetitions of noisy measurements.
set -euo pipefail

BIN=$(realpath "${BIN:-${CARGO_TARGET_DIR:-target}/release}")
RUNS=${RUNS:-3}
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

bench() { "$BIN/boomerang-bench" --json "$@" --quiet; }
one_node() { bench "$@" --nodes 1; }
three_nodes() { bench "$@" --nodes 3; }
# Measurements followed by `|| FAILED=1` fail if a guarantee is violated. That sets the script's
# exit code, but does not stop the remaining measurements.
FAILED=0

echo "== idle cost and startup time" >&2
bench idle

for scenario in "beyond the look-ahead window:2h" "inside the look-ahead window:20m"; do
    echo "== memory with 1,000,000 tasks ${scenario%%:*}" >&2
    bench idle --tasks 1000000 --delay "${scenario##*:}"
done

echo "== 20,000 tasks over 20 s with 100,000 pending" >&2
for _ in $(seq "$RUNS"); do
    one_node fire --tasks 20000 --spread 20s --pending 100000
done

echo "== registration" >&2
for _ in $(seq "$RUNS"); do
    one_node register --tasks 500000 --connections 4 --inflight 1024
done

echo "== registration on one connection, 1,024 in flight, without and with TLS" >&2
"$BIN/boomerang" certs --out "$WORK/certs" --node bench,127.0.0.1 >&2
for _ in $(seq "$RUNS"); do
    one_node register --tasks 300000 --connections 1 --inflight 1024
    one_node register --tasks 300000 --connections 1 --inflight 1024 --ca "$WORK/certs/ca.pem" \
        --node-flag="--tls-cert=$WORK/certs/bench.pem" --node-flag="--tls-key=$WORK/certs/bench.key" \
        --node-flag=--insecure-plaintext
done

echo "== registration, 100 tasks per request, without and with idempotency keys" >&2
for _ in $(seq "$RUNS"); do
    one_node register --tasks 500000 --connections 4 --inflight 16 --batch 100
    one_node register --tasks 500000 --connections 4 --inflight 16 --batch 100 --idempotency-keys
done

echo "== 3,000,000 tasks in batches of 100, without and with keys ('slices' shows any slowdown)" >&2
one_node register --tasks 3000000 --connections 4 --inflight 16 --batch 100
one_node register --tasks 3000000 --connections 4 --inflight 16 --batch 100 --idempotency-keys

for protocol in grpc http udp; do
    echo "== 20,000 tasks over 20 s, delivered over $protocol" >&2
    for _ in $(seq "$RUNS"); do
        one_node fire --tasks 20000 --spread 20s --protocol "$protocol"
    done
done

echo "== drain: all tasks due at the same time" >&2
for _ in $(seq "$RUNS"); do
    one_node drain --tasks 100000
done

echo "== list latency with 1,000 and with 1,000,000 stored tasks" >&2
one_node list || FAILED=1

echo "== one client's lateness while 1,000,000 tasks of another client are due at once" >&2
one_node fair || FAILED=1

echo "== job throughput (claim and complete): 100 workers, with 1 and with 10 slots each" >&2
for _ in $(seq "$RUNS"); do
    one_node work --jobs 200000 || FAILED=1
    one_node work --jobs 200000 --slots 10 || FAILED=1
done

echo "== due-to-claim latency at 1,000 jobs/s, with 1,000,000 not yet due and 1,000,000 in a paused queue" >&2
one_node work --rate 1000 --pending 1000000 --paused 1000000 || FAILED=1

echo "== workflows; 100,000 cron schedules, without and with a spread" >&2
bench workflow --nodes 1 || FAILED=1
bench cron --nodes 1 || FAILED=1
bench cron --nodes 1 --spread 50s || FAILED=1

echo "== backup and restore of 1,000,000 pending tasks" >&2
bench backup || FAILED=1

for inflight in 1 2; do
    echo "== three nodes: batches of 1,000, $inflight in flight on each of 2 connections" >&2
    for _ in $(seq "$RUNS"); do
        three_nodes register --tasks 300000 --connections 2 --inflight "$inflight" --batch 1000
    done
done

echo "== three nodes: 20,000 tasks over 20 s" >&2
for _ in $(seq "$RUNS"); do
    three_nodes fire --tasks 20000 --spread 20s || FAILED=1
done

echo "== three nodes: one namespace's tasks while another runs workflows" >&2
three_nodes isolation || FAILED=1

echo "== three nodes: failover and idle cost" >&2
bench failover --kills 10 --pending 100000
three_nodes idle --shards 64
exit "$FAILED"
