#!/bin/sh
# Runs the slowest tests, which neither `make test` nor .ci/run includes.
# Usage: scripts/nightly.sh [STEP]...
#
# Runs the given steps, or all of them, and lists the failures at the end. Needs root and an idle
# machine. CONTRIBUTING.md lists the tools that some steps need.
set -eu
cd "$(dirname "$0")/.."
STEPS="timing random simulation faults load soak fuzz faktory integrations panel advisories package fresh"
TARGET=${CARGO_TARGET_DIR:-target}

jepsen() {
    cargo build --profile nightly --bins --test make_cluster
    "$TARGET/nightly/jepsen" "$@"
}

step() {
    case $1 in
    timing)
        BOOMERANG_TIMING=1 cargo test --profile nightly --no-fail-fast --tests -- \
            --include-ignored --skip manual_ --test-threads 1
        ;;
    random) scripts/test-random.sh ;;
    simulation) jepsen sim --runs 10000 ;;
    faults)
        make release
        jepsen run --time 1h --binaries "$(realpath "$TARGET/release")"
        ;;
    load)
        make bench-build
        "$TARGET/release/boomerang-bench" overload
        "$TARGET/release/boomerang-bench" logins
        ;;
    soak)
        make bench-build
        rm -rf "$TARGET/soak"
        "$TARGET/release/boomerang-bench" soak --dir "$TARGET/soak"
        ;;
    fuzz)
        # This profile uses glibc's allocator instead of jemalloc. Without a fixed mmap threshold,
        # it keeps about 270 MB of freed memory, which the test would report as a leak.
        MALLOC_MMAP_THRESHOLD_=1048576 BOOMERANG_DAMAGED=1000000 \
            cargo test --profile nightly --test it damaged_frames -- --include-ignored
        (cd fuzz && cargo +nightly fuzz run frames -- -max_len=40000 -max_total_time=600)
        mkdir -p fuzz/corpus/jwt
        (cd fuzz && cargo +nightly fuzz run jwt corpus/jwt seeds/jwt -- -max_len=10000 -max_total_time=600)
        ;;
    faktory)
        make build
        scripts/faktory.sh
        ;;
    integrations)
        make release
        FULL_SIZE=1 BIN="$TARGET/release" scripts/integrations.sh
        FULL_SIZE=1 BIN="$TARGET/release" scripts/integrations.sh bench_relay
        ;;
    panel)
        make build release
        scripts/panel.sh e2e
        ;;
    advisories) scripts/deny.sh advisories ;;
    package)
        make dist
        BIN=$(realpath "$TARGET/dist") python3 -B -m unittest discover --verbose -s deploy/tests -p '*_package.py'
        ;;
    fresh) scripts/fresh.sh ;;
    esac
}

for name in "$@"; do
    case " $STEPS " in
    *" $name "*) ;;
    *) echo "error: unknown step '$name'; choose from: $STEPS" >&2 && exit 2 ;;
    esac
done
failed_steps=
for name in ${*:-$STEPS}; do
    echo "== $name"
    # Not `step || ...`, which would disable `set -e` inside the step.
    set +e
    (set -e && step "$name")
    [ $? = 0 ] || failed_steps="$failed_steps $name"
    set -e
done
[ -z "$failed_steps" ] || { echo "error: failed steps:$failed_steps" >&2 && exit 1; }
