#!/bin/bash
# Runs the benchmarks behind the results table in docs/operations/performance.md. Prints the table
# as one line of JSON and then as Markdown. Passes its arguments to `boomerang-bench table`, and
# exits with that command's status.
#
#   BIN    Directory of the release binaries.
#   OUT    Directory for table.json and table.md. Default: BIN.
#   WHEEL  Path of the timing wheel benchmark (src/wheel/benches/wheel.rs). If unset, the script
#          builds it. If empty, that benchmark is skipped.
set -euo pipefail

BIN=$(realpath "${BIN:-${CARGO_TARGET_DIR:-target}/release}")
OUT=${OUT:-$BIN}
if [ -z "${WHEEL+set}" ]; then
    WHEEL=$(cargo bench -p boomerang-wheel --bench wheel --no-run --message-format=json-render-diagnostics |
        sed -n 's|.*"executable":"\([^"]*/wheel-[^"/]*\)".*|\1|p')
    : "${WHEEL:?cargo did not report the path of the wheel benchmark}"
fi

mkdir -p "$OUT"
: >"$OUT/table.json"
status=0
"$BIN/boomerang-bench" table ${WHEEL:+--wheel "$WHEEL"} --save "$OUT/table.json" "$@" >"$OUT/table.md" || status=$?
cat "$OUT/table.json" <(echo) "$OUT/table.md"
echo "saved to $OUT/table.json and table.md" >&2
exit "$status"
