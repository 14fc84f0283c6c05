#!/bin/sh
# Counts the instructions that a task takes in src/service/tasks/instruction_tests.rs, and fails if a count is more than 3 % above the
# recorded one. UPDATE=1 records them. TESTS names the program of the server's unit tests, if cargo is not to be asked.
set -eu
cd "$(dirname "$0")/.."
RECORD=${RECORD:-benches/instructions.txt}
fail() { echo "error: $*" >&2; exit 1; }
command -v valgrind >/dev/null || fail "valgrind is missing: apt-get install valgrind"
[ -s "$RECORD" ] || [ "${UPDATE:-}" = 1 ] || fail "nothing is recorded in $RECORD: UPDATE=1 scripts/instructions.sh"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

if [ -z "${TESTS:-}" ]; then
    # Of the whole workspace, as `cargo test` builds it: one package alone has other features, and is compiled again.
    cargo test --lib --no-run --message-format json-render-diagnostics >"$work/built"
    TESTS=$(sed -n 's|.*"executable":"\([^"]*/boomerang_service-[0-9a-f]*\)".*|\1|p' "$work/built")
fi
# Valgrind would take longer to read the line tables than to run the test.
strip --strip-debug -o "$work/counted" "$TESTS"
valgrind --quiet --tool=callgrind --callgrind-out-file="$work/parts" --combine-dumps=yes --compress-strings=no \
    --dump-before='*::instruction_tests::phase_ends' --dump-before=boomerang_shard::apply --dump-after=boomerang_shard::apply \
    "$work/counted" --nocapture tasks_pass_through_the_counted_phases >"$work/out" 2>"$work/said" ||
    fail "the counted test failed: $(cat "$work/out" "$work/said")"

# Callgrind ends a part with each phase, and on both sides of each apply. Round 0 is left out; so is the C library, which chooses its
# memcpy by the processor. The line after "calls=" repeats what was counted in the function that is called.
echo "toolchain $(rustc --version | cut -d' ' -f2)-$(uname -m)" >"$work/now"
awk '
    FILENAME == ARGV[1] { if ($1 == "phase") { names[phases++] = $2 ? $3 : ""; if ($2 && $3 == "settle") tasks += $4 }; next }
    /^desc: Trigger:/ { name = names[ended + 0]; if (/dump-after/ && name != "") name = "apply"; ended += /phase_ends/ }
    /^ob=/ { ours = /\/counted$/ }
    /^calls=/ { getline; next }
    /^[0-9+*-]/ && ours { sum[name] += $2 }
    END {
        split("register apply dispatch settle", shown)
        for (n = 1; n in shown; n++) printf "%s %d\n", shown[n], tasks ? sum[shown[n]] / tasks : 0
    }
' "$work/said" "$work/parts" >>"$work/now"
if grep ' 0$' "$work/now" >&2; then fail "nothing was counted: has the test or a function named here been renamed or inlined?"; fi

if [ "${UPDATE:-}" = 1 ]; then cp "$work/now" "$RECORD"; fi
awk -v bound=3 '
    FILENAME == ARGV[1] { was[$1] = $2; next }
    $1 == "toolchain" { if ($2 != was[$1]) print "WARNING: recorded with Rust " was[$1] ", counted with " $2 ": that alone may move them"; next }
    {
        growth = was[$1] ? 100 * ($2 / was[$1] - 1) : 100
        note = growth > bound ? "  TOO MANY" : growth < -bound ? "  record this gain" : ""
        printf "%-8s %7d instructions a task, recorded %7d: %+.1f %%%s\n", $1, $2, was[$1], growth, note
        if (growth > bound) failed = 1
    }
    END { exit failed }
' "$RECORD" "$work/now" || fail "a count has grown too much; if that is meant, UPDATE=1 scripts/instructions.sh, and say why in the commit"
