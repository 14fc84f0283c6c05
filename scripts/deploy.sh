#!/bin/sh
# Tests the files in deploy/ and .github/ against the real tools, with the programs in $BIN (default:
# the debug build). Needs root. Arguments select tests, for example 'test_helm'. With the argument
# 'install', the script only installs the tools.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
TOOLS=${TOOLS:-$TARGET/deploy-tools}
CONDA_PACKAGES="actionlint=1.7.12 docker-compose=5.5.1 kubernetes-client=1.34.3 kubernetes-helm=4.2.0 kubernetes-server=1.34.3"

if [ "$(cat "$TOOLS/installed" 2>/dev/null)" != "$CONDA_PACKAGES" ]; then
    command -v micromamba >/dev/null || { echo "error: install micromamba" >&2 && exit 1; }
    echo "Installing: $CONDA_PACKAGES"
    rm -rf "$TOOLS"
    # shellcheck disable=SC2086
    micromamba create --quiet --yes --prefix "$TOOLS" --channel conda-forge $CONDA_PACKAGES
    echo "$CONDA_PACKAGES" >"$TOOLS/installed"
fi
if ! cmp -s deploy/tests/requirements.txt "$TOOLS/python/requirements.txt"; then
    python3 -m venv --clear "$TOOLS/python"
    "$TOOLS/python/bin/pip" install --quiet --requirement deploy/tests/requirements.txt
    cp deploy/tests/requirements.txt "$TOOLS/python"
fi
PROMETHEUS=$(scripts/prometheus.sh)
[ "${1:-}" != install ] || exit 0

[ "$(id -u)" = 0 ] || { echo "error: the tests need root for mounts and namespaces" >&2 && exit 1; }
BIN=$(realpath -m "${BIN:-$TARGET/debug}")
[ -x "$BIN/boomerang" ] || { echo "error: $BIN/boomerang is missing; run 'make build'" >&2 && exit 1; }
export BIN PATH="$TOOLS/bin:$PROMETHEUS:$PATH:/usr/sbin:/sbin" PYTHONDONTWRITEBYTECODE=1
cd deploy/tests
exec "$TOOLS/python/bin/python" -m unittest --verbose "$@"
