#!/bin/sh
# Asks a node of its own, over HTTP, whatever docs/openapi.json allows and much that it does not, and looks whether each answer is one that
# is described there. What it tries follows from the seed, which is the same each time unless SEED says otherwise. With 'install' it only
# installs the tool. It also fails if the run takes more than ten minutes, if an operation was not reached, or if promtool, where it
# is installed, finds fault with /metrics.
set -eu
cd "$(dirname "$0")/.."
BIN=${CARGO_TARGET_DIR:-$HOME/.cache/boomerang/target}/debug
TOOLS=${CARGO_TARGET_DIR:-$HOME/.cache/boomerang/target}/schemathesis
EXAMPLES=${EXAMPLES:-25}
SECONDS_MAX=${SECONDS_MAX:-600}
ROOT=$PWD

if [ ! -x "$TOOLS/bin/schemathesis" ]; then
    python3 -m venv "$TOOLS"
    "$TOOLS/bin/pip" install --quiet 'schemathesis==4.32.5'
fi
[ "${1:-}" != install ] || exit 0
data=$(mktemp -d)
mkfifo "$data/started"
"$BIN/boomerang" serve --data-dir "$data/node" --admin-password "$data" --tcp-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 \
    >"$data/started" 2>"$data/log" &
node=$!
trap 'kill $node 2>/dev/null; wait $node 2>/dev/null || true; rm -rf "$data"' EXIT
# Its start line, when it is ready; nothing, when it has ended instead.
exec 3<"$data/started"
read -r started <&3 || { cat "$data/log" >&2; exit 1; }
address=$(echo "$started" | sed 's/.*"http":"\([^"]*\)".*/\1/')
cat >"$data/schemathesis.toml" <<END
[checks]
# Rules between fields, such as that 'delay' and 'due' are not given together, have no place in a schema.
positive_data_acceptance.enabled = false
# Whoever is wrong too often has to wait, which would be all the rest of the run; 'server::rest::tests' sees to it.
ignored_auth.enabled = false
not_a_server_error.expected-statuses = ["2xx", "3xx", "4xx", 503]

# It would grow the node to the most shards there can be.
[[operations]]
include-path = "/v1/cluster/rebalance"
enabled = false

# Whoever asks has to stay who it is.
[[operations]]
include-path = "/v1/clients/{name}"
parameters = { name = "till" }
END
# What it remembers of a run goes with the rest.
cd "$data"
status=0
export SCHEMATHESIS_HOOKS="$ROOT/scripts/rest-hooks.py" PYTHONDONTWRITEBYTECODE=1
# With the password: a key it would find in the list of keys, and revoke.
# Not its own --max-time, which repeats the tests until the time is spent.
timeout --foreground --kill-after 10 "$SECONDS_MAX" \
    "$TOOLS/bin/schemathesis" --config-file "$data/schemathesis.toml" run "http://$address/v1/openapi.json" \
    --auth "admin:$data" --max-examples "$EXAMPLES" --seed "${SEED:-1}" --workers 1 \
    --report har --report-har-path report.json || status=$?
kill -0 $node || { cat "$data/log" >&2; exit 1; }
[ $status != 124 ] || echo "FAILED: schemathesis took more than $SECONDS_MAX s" >&2
[ $status = 0 ] || exit $status
"$TOOLS/bin/python" "$ROOT/scripts/rest-reached.py" "$ROOT/docs/openapi.json" report.json

# After the run, when the series that only appear with use are there too.
if command -v promtool >/dev/null; then
    curl -sSf --max-time 60 --header 'Accept: text/plain' "http://$address/metrics" >metrics
    promtool check metrics <metrics
    echo "promtool finds no fault with /metrics"
else
    echo "SKIPPED: promtool check metrics, because promtool is not installed (Debian's package prometheus has it)" >&2
fi
