#!/bin/sh
# Runs every example in examples/ against temporary nodes. Each example checks its own outcome.
#
# BIN overrides the directory of the programs (default: the output of `make build`); see
# examples/failover/run. With the argument 'install', the script only installs the dependencies.
set -eu
cd "$(dirname "$0")/.."
unset BOOMERANG_URL

for run in examples/*/run; do "$run" install; done
[ "${1:-}" != install ] || exit 0

for run in examples/*/run; do
    echo "-- $run"
    "$run"
done
