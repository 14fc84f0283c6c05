#!/bin/sh
# Runs MinIO, the S3 server that backups are tested against, and installs it first if necessary.
# With the argument 'install', the script only installs it.
set -eu
cd "$(dirname "$0")/.."
VERSION=2025.01.20.14.49.07
TOOLS=$(realpath -m "${CARGO_TARGET_DIR:-target}")/minio-$VERSION
PATH=$PATH:$TOOLS/bin

if ! command -v minio >/dev/null; then
    command -v micromamba >/dev/null || { echo "error: install minio or micromamba" >&2 && exit 1; }
    echo "Installing: minio $VERSION"
    rm -rf "$TOOLS"
    micromamba create --quiet --yes --prefix "$TOOLS" --channel conda-forge "minio-server=$VERSION"
fi
[ "${1:-}" = install ] || exec minio "$@"
