#!/bin/sh
# Runs unmodified Faktory client libraries against a temporary node that requires a secret. Each
# program in scripts/faktory pushes four jobs (one scheduled, two in bulk and one that fails),
# processes them, and checks the totals that INFO reports.
#
# BIN overrides the directory of the binaries (default: the output of `make build`). With the
# argument 'install', the script only installs the client libraries.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
BIN=${BIN:-$TARGET/debug}
CLIENTS=$TARGET/faktory
# The paths include the version, so that changing a version triggers a new installation.
NODE=$CLIENTS/node-4.7.1
PYTHON=$CLIENTS/python-0.2.13
RUBY=$CLIENTS/ruby-2.2.0
RUST=$CLIENTS/rust-0.13.1
GO=$CLIENTS/go-1.7.0
mkdir -p "$GO" "$NODE" "$RUST/src"

[ -d "$NODE/node_modules/faktory-worker" ] ||
    npm install --prefix "$NODE" --ignore-scripts --no-audit --no-fund --silent "faktory-worker@${NODE##*-}"
if ! "$PYTHON/bin/python" -c 'import pyfaktory' 2>/dev/null; then
    python3 -m venv --clear "$PYTHON"
    "$PYTHON/bin/pip" install --quiet "pyfaktory==${PYTHON##*-}"
fi
export GEM_HOME="$RUBY"
has_gem() { ruby -e 'require "faktory"' 2>/dev/null; }
has_gem || gem install --no-document --quiet faktory_worker_ruby --version "${RUBY##*-}"
cat >"$RUST/Cargo.toml" <<END
[package]
name = "check"
edition = "2024"

[dependencies]
faktory = "=${RUST##*-}"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[profile.dev]
debug = false

[workspace]
END
cmp -s scripts/faktory/check.rs "$RUST/src/main.rs" || cp scripts/faktory/check.rs "$RUST/src/main.rs"
nice cargo build --quiet --jobs 1 --manifest-path "$RUST/Cargo.toml" --target-dir "$RUST/target"
cp scripts/faktory/check.go "$GO/main.go"
rm -f "$GO/check"
[ -f "$GO/go.mod" ] || printf 'module check\n\ngo 1.21\n' >"$GO/go.mod"
go -C "$GO" get "github.com/contribsys/faktory_worker_go@v${GO##*-}"
nice go -C "$GO" build -buildvcs=false -o check .
[ "${1:-}" != install ] || exit 0

data=$(mktemp -d)
mkfifo "$data/started"
secret=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
echo "$secret" >"$data/secret"
"$BIN/boomerang" serve --data-dir "$data/node" --admin-password "$secret" --tcp-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 \
    --faktory-addr 127.0.0.1:0 --faktory-secret-file "$data/secret" >"$data/started" 2>"$data/log" &
node=$!
trap 'kill $node 2>/dev/null || true; wait $node 2>/dev/null || true; rm -rf "$data"' EXIT
trap 'exit 1' INT TERM
# The node prints one line when it is ready. The read fails if the node exits first.
exec 3<"$data/started"
read -r ready_line <&3 || { cat "$data/log" >&2; exit 1; }
address() { echo "$ready_line" | sed "s/.*\"$1\":\"\([^\"]*\)\".*/\1/"; }
"$BIN/boomtool" client add faktory --new-password "$secret" --role producer --role worker --role operator \
    --addr "$(address tcp)" --password "$secret" >/dev/null
FAKTORY_URL=tcp://:$secret@$(address faktory)
export FAKTORY_URL NODE_PATH="$NODE/node_modules"
unset FAKTORY_PROVIDER

check() {
    name=$(basename "$1")
    shift
    timeout --kill-after 5 60 "$@" || { echo "FAILED: $name" >&2; tail -n 20 "$data/log" >&2; exit 1; }
    echo "passed: $name"
}
check "$NODE" node scripts/faktory/check.cjs
check "$PYTHON" "$PYTHON/bin/python" scripts/faktory/check.py
check "$RUBY" ruby scripts/faktory/check.rb
check "$GO" "$GO/check"
# The Rust check must run last, because its library has no FLUSH command to reset the totals for the
# next check.
check "$RUST" "$RUST/target/debug/check"
