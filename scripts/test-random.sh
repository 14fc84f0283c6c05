#!/bin/sh
# Runs every test that acts at random with seeds nobody chose, ROUNDS times (10). Ends at the first failure, which says by which
# command its round is run again.
set -eu
cd "$(dirname "$0")/.."

# Whoever asks crates/testkit/src/seed.rs acts at random: files are known by their module.
asks='seed::\(one\|rounds\|rounds_and\)('
modules() { # modules <folder>
    grep -rl "$asks" "$1" | sed -e "s#^$1/##" -e 's#\.rs$##' -e 's#/mod$##' -e 's#/#::#g'
}
modules=$(modules src)
of_task=$(modules crates/task/src)
of_wheel=$(modules src/wheel)
of_wire=$(modules crates/wire/src)
of_jepsen=$(modules jepsen/src)
of_it=$(modules tests/it)
of_alone=$(modules tests/alone)

export BOOMERANG_SEED=random
round=1
while [ "$round" -le "${ROUNDS:-10}" ]; do
    echo "Round $round of ${ROUNDS:-10}"
    cargo test --quiet -p boomerang --lib -- $modules
    cargo test --quiet -p boomerang-task --lib -- $of_task
    cargo test --quiet -p boomerang-wheel --lib -- $of_wheel
    cargo test --quiet -p boomerang-wire --lib -- $of_wire
    cargo test --quiet -p boomerang-jepsen --lib -- $of_jepsen
    cargo test --quiet -p boomerang --test it -- $of_it
    cargo test --quiet -p boomerang --test alone -- $of_alone
    round=$((round + 1))
done
