#!/bin/bash
# The table of docs/PERFORMANCE.md: one line of JSON, then Markdown. Both stay in OUT (default: BIN) as table.json and table.md.
# Arguments go to `boomerang-bench table`, and the exit code is its own. BIN names the folder of the release binaries. WHEEL names
# the program of src/wheel/benches/wheel.rs: unset, it is built; empty, the wheel is left out.
set -euo pipefail

BIN=$(realpath "${BIN:-${CARGO_TARGET_DIR:-target}/release}")
OUT=${OUT:-$BIN}
if [ -z "${WHEEL+set}" ]; then
    WHEEL=$(cargo bench -p boomerang-wheel --bench wheel --no-run --message-format=json-render-diagnostics |
        sed -n 's|.*"executable":"\([^"]*/wheel-[^"/]*\)".*|\1|p')
    : "${WHEEL:?cargo did not name the bench that it built}"
fi

mkdir -p "$OUT"
: >"$OUT/table.json"
status=0
"$BIN/boomerang-bench" table ${WHEEL:+--wheel "$WHEEL"} --save "$OUT/table.json" "$@" >"$OUT/table.md" || status=$?
cat "$OUT/table.json" <(echo) "$OUT/table.md"
echo "kept in $OUT/table.json and table.md" >&2
exit "$status"
