#!/bin/sh
# Runs every example in examples/ against temporary nodes. Each example checks its own outcome.
#
# BIN overrides the directory of the programs (default: the output of `make build`); see
# examples/failover/run. With the argument 'install', the script only installs the dependencies.
set -eu
cd "$(dirname "$0")/.."
unset BOOMERANG_URL

# postgres-orders needs a database, so tests/integrations/test_relay.py runs it.
runs=$(printf '%s\n' examples/*/run | grep -v postgres-orders)

for run in $runs; do "$run" install; done
[ "${1:-}" != install ] || exit 0

for run in $runs; do
    echo "-- $run"
    "$run"
done
