#!/bin/sh
# Runs every test that acts at random with seeds nobody chose, ROUNDS times (10). Ends at the first failure, which says by which
# command its round is run again.
set -eu
cd "$(dirname "$0")/.."

# Select the modules that use tools/seed.
asks='seed::\(one\|rounds\|rounds_and\)('
modules() { # modules <folder>
    grep -rl "$asks" "$1" | sed -e "s#^$1/##" -e 's#\.rs$##' -e 's#/mod$##' -e 's#/#::#g'
}
modules=$(for root in src/* crates/*/src jepsen/src tests/it tests/alone; do modules "$root"; done)

export BOOMERANG_SEED=random
round=1
while [ "$round" -le "${ROUNDS:-10}" ]; do
    echo "Round $round of ${ROUNDS:-10}"
    cargo test --quiet --tests -- --include-ignored --skip nightly_ --skip manual_ $modules
    round=$((round + 1))
done
