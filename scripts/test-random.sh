#!/bin/sh
# Runs the unit tests and the randomized integration tests with random seeds, ROUNDS times
# (default 10). Stops at the first failure, which prints the command that reproduces it.
set -eu
cd "$(dirname "$0")/.."

export BOOMERANG_SEED=random
tiers="--include-ignored --skip nightly_ --skip manual_"
for round in $(seq "${ROUNDS:-10}"); do
    echo "Round $round of ${ROUNDS:-10}"
    cargo test --quiet --lib -- $tiers
    cargo test --quiet --tests -- $tiers bad_input:: races:: recovery::
done
