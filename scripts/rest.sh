#!/bin/sh
# Fuzzes the REST API of a temporary node with Schemathesis and checks each response against
# docs/openapi.json. Also fails if an operation is never reached or promtool rejects /metrics. SEED
# changes the generated requests. With the argument 'install', the script only installs these tools.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
BIN=$TARGET/debug
TOOLS=$TARGET/schemathesis
EXAMPLES=${EXAMPLES:-25}
SECONDS_MAX=${SECONDS_MAX:-600}
ROOT=$PWD

if [ ! -x "$TOOLS/bin/schemathesis" ]; then
    python3 -m venv "$TOOLS"
    "$TOOLS/bin/pip" install --quiet 'schemathesis==4.32.5'
fi
PROMETHEUS=$(scripts/prometheus.sh)
[ "${1:-}" != install ] || exit 0
data=$(mktemp -d)
mkfifo "$data/started"
# The examples in the OpenAPI document call this address, which is otherwise rejected.
"$BIN/boomerang" serve --data-dir "$data/node" --admin-password "$data" --tcp-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 \
    --callback-allow 127.0.0.1:9000 >"$data/started" 2>"$data/log" &
node=$!
trap 'kill $node 2>/dev/null; wait $node 2>/dev/null || true; rm -rf "$data"' EXIT
# The node prints one line when it is ready. The read fails if the node exits first.
exec 3<"$data/started"
read -r ready_line <&3 || { cat "$data/log" >&2; exit 1; }
address=$(echo "$ready_line" | sed 's/.*"http":"\([^"]*\)".*/\1/')
cat >"$data/schemathesis.toml" <<END
[checks]
# The schema cannot express rules across fields, such as that 'delay' and 'due' are exclusive.
positive_data_acceptance.enabled = false
# Repeated authentication failures would throttle the rest of the run. 'server::rest::tests' covers
# authentication.
ignored_auth.enabled = false
not_a_server_error.expected-statuses = ["2xx", "3xx", "4xx", 503]

# Fuzzing this would grow the node to the maximum number of shards.
[[operations]]
include-path = "/v1/cluster/rebalance"
enabled = false

# Use a fixed name, so that the fuzzer cannot change or delete its own account.
[[operations]]
include-path = "/v1/clients/{name}"
parameters = { name = "till" }
END
# Schemathesis writes its state to the working directory, so change to the temporary directory.
cd "$data"
status=0
export SCHEMATHESIS_HOOKS="$ROOT/scripts/rest-hooks.py" PYTHONDONTWRITEBYTECODE=1
# Authenticate with the password rather than an API key, which the fuzzer would find in the key list
# and revoke. Use `timeout` rather than --max-time, which repeats the tests until the time is up.
timeout --foreground --kill-after 10 "$SECONDS_MAX" \
    "$TOOLS/bin/schemathesis" --config-file "$data/schemathesis.toml" run "http://$address/v1/openapi.json" \
    --auth "admin:$data" --max-examples "$EXAMPLES" --seed "${SEED:-1}" --workers 1 \
    --report har --report-har-path report.json || status=$?
kill -0 $node || { cat "$data/log" >&2; exit 1; }
[ $status != 124 ] || echo "FAILED: schemathesis took more than $SECONDS_MAX s" >&2
[ $status = 0 ] || exit $status
"$TOOLS/bin/python" "$ROOT/scripts/rest-reached.py" "$ROOT/docs/openapi.json" report.json

# Check metrics last, because some series appear only after first use.
curl -sSf --max-time 60 --header 'Accept: text/plain' "http://$address/metrics" >metrics
"$PROMETHEUS/promtool" check metrics <metrics
