#!/bin/sh
# Checks the Python and TypeScript SDKs: code generated from docs/openapi.json, types and unit
# tests. Also runs the test scenarios that both SDKs share and the README's Python example against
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
[ "${1:-}" != install ] || exit 0

# Runs a command. Kills it and all its child processes after 120 s, or when this script is
# terminated.
timeout_pid=
with_timeout() {
    timeout 120 "$@" &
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
