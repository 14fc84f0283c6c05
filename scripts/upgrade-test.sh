#!/bin/sh
# Upgrades a loaded cluster from the commit in jepsen/upgrade-from to the working tree, rolls it
# back and upgrades it again. The test is tests/alone/upgrade.rs.
set -eu
cd "$(dirname "$0")/.."
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
commit=$(cat jepsen/upgrade-from)
older="$CARGO_TARGET_DIR/upgrade-from"
if [ "$(cat "$older/commit" 2>/dev/null)" != "$commit" ]; then
    mkdir -p "$older"
    # Outside the clone, so that Cargo does not merge the two .cargo/config.toml files.
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -x --touch -C "$source"
    # A wrapper gives the older workspace crates their own artifacts, while dependencies are shared.
    RUSTC_WORKSPACE_WRAPPER=$(command -v env) make -C "$source" build
    cp "$CARGO_TARGET_DIR/debug/boomerang" "$older/"
    echo "$commit" >"$older/commit"
fi
make build
BOOMERANG_OLDER="$older" cargo test --test alone upgrade:: -- --include-ignored --nocapture
