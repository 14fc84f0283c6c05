#!/bin/sh
# The panel in web/. 'build' writes web/dist, which is committed so that building the node needs no Node.js. 'check' changes nothing:
# generated types, format, types, tests, and whether web/dist is what the sources give. 'install' only installs the tools.
# 'e2e' drives the panel in Chromium against a cluster, after `make build release`.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
cd web
PATH=$PWD/node_modules/.bin:$PATH
unset NODE_ENV
BYTES_MAX=600000

fail() {
    echo "$1" >&2
    exit 1
}

node -e 'process.exit(process.features.require_module ? 0 : 1)' || fail "The panel's tools need Node.js 20.19, 22.12 or newer."
if ! cmp -s package-lock.json node_modules/.installed; then
    npm ci --loglevel error
    cp package-lock.json node_modules/.installed
fi

case "${1:-}" in
install) ;;
build)
    vite build
    node pack.mjs
    ;;
e2e)
    cd ..
    BIN=${PANEL_BIN:-$TARGET/release} LAUNCHER=${PANEL_BIN:-$TARGET/debug}/cluster node --test-reporter=spec web/e2e/all.mjs
    ;;
check)
    openapi-typescript ../docs/openapi.json --output ../sdk/typescript/src/openapi.ts --check
    prettier --check --log-level warn .
    tsc
    vitest run

    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    vite build --logLevel warn --outDir "$work/built" --emptyOutDir
    # Unpacked, because the bytes of gzip differ from one zlib to another.
    cp -R dist "$work/committed"
    gunzip -r "$work/committed"
    diff -rq "$work/built" "$work/committed" || fail "web/dist is not what the sources give: run 'scripts/panel.sh build' and commit it."
    # The namespaces of XML are names, which nobody fetches.
    if grep -rEoh 'https?://[A-Za-z0-9.-]+' "$work/built" | grep -vx 'http://www.w3.org'; then
        fail "The panel names another host."
    fi
    bytes=$(find dist -name '*.gz' -exec cat {} + | wc -c)
    [ "$bytes" -le $BYTES_MAX ] || fail "The panel has $bytes bytes compressed, more than $BYTES_MAX."
    echo "The panel has $bytes bytes compressed."
    ;;
*) fail "Usage: $0 build|check|e2e|install" ;;
esac
