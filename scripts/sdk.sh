#!/bin/sh
# Checks the Python, TypeScript and Go SDKs: code generated from docs/openapi.json, types and unit
# tests. Also runs the test scenarios that the SDKs share and the READMEs' examples against
# temporary nodes.
#
# BOOMERANG_BIN overrides the server binary (default: the output of `make build`). With the argument
# 'install', the script only installs the tools.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
cd sdk
export BOOMERANG_BIN="${BOOMERANG_BIN:-$TARGET/debug/boomerang}" PYTHONDONTWRITEBYTECODE=1
PYTHON=$TARGET/sdk/python
NODE=$TARGET/sdk/typescript

# Reinstall when the list of dependencies changes.
if ! cmp -s python/tests/requirements.txt "$PYTHON/requirements.txt"; then
    python3 -m venv --clear "$PYTHON"
    "$PYTHON/bin/pip" install --quiet --requirement python/tests/requirements.txt
    cp python/tests/requirements.txt "$PYTHON"
fi
if ! cmp -s typescript/package.json "$NODE/package.json"; then
    rm -rf "$NODE"
    mkdir -p "$NODE/new"
    cp typescript/package.json "$NODE/new"
    npm install --prefix "$NODE/new" --ignore-scripts --no-package-lock --no-audit --no-fund --silent
    mv "$NODE/new/node_modules" "$NODE/new/package.json" "$NODE"
fi
if ! command -v go >/dev/null; then
    echo "error: Go is missing; install version 1.24 or newer (https://go.dev/dl)" >&2
    exit 1
fi
# With -race on every command, the standard library is compiled only once.
export GOCACHE="$TARGET/sdk/go-cache" GOFLAGS='-race -buildvcs=false'
go build net/http/httptest log/slog os/exec testing
[ "${1:-}" != install ] || exit 0

# Runs a command. Kills it and all its child processes after 10 minutes, or when this script is
# terminated. The limit only catches a hang: a suite can take minutes on a busy machine.
timeout_pid=
with_timeout() {
    timeout 600 "$@" &
    timeout_pid=$!
    wait $timeout_pid
    timeout_pid=
}
trap '[ -z "$timeout_pid" ] || kill $timeout_pid 2>/dev/null || true' EXIT
trap 'exit 1' INT TERM

cd python
"$PYTHON/bin/ruff" check --no-cache --quiet
"$PYTHON/bin/ruff" format --no-cache --quiet --check
"$PYTHON/bin/mypy" --cache-dir "$PYTHON/mypy"
with_timeout "$PYTHON/bin/pytest" --quiet
cd ../typescript
"$NODE/node_modules/.bin/openapi-typescript" ../../docs/openapi.json --output src/openapi.ts --check
rm -rf "$NODE/out"
"$NODE/node_modules/.bin/tsc" --project tsconfig.portable.json
# Compile a copy beside the installed packages, which the tests import.
rm -rf "$NODE/src" "$NODE/tests"
cp -r src tests tsconfig*.json "$NODE"
"$NODE/node_modules/.bin/tsc" --project "$NODE/tsconfig.json" --outDir "$NODE/out"
with_timeout node --test --test-reporter spec "$NODE"/out/tests/*.test.js
cd ../go
python3 generate.py --check
gofmt -d . | awk '{ print } END { exit NR > 0 }'
go vet ./...
# The tests mostly wait, so more of them can run at once than there are cores.
with_timeout go test -count 1 -parallel 4 ./...
