#!/bin/sh
# Prints a directory that contains Debian's prometheus and promtool, and downloads them first if
# necessary. Unpacks the packages instead of installing them, which would add a system service.
set -eu
cd "$(dirname "$0")/.."
TOOLS=$(realpath -m "${CARGO_TARGET_DIR:-target}/prometheus")

if [ ! -e "$TOOLS/installed" ]; then
    rm -rf "$TOOLS"
    mkdir -p "$TOOLS"
    cd "$TOOLS"
    [ "$(id -u)" != 0 ] || apt-get update -q
    apt-get download -q prometheus
    # Newer Debian releases have a separate package.
    apt-get download -q promtool 2>/dev/null || true
    for package in *.deb; do dpkg -x "$package" .; done
    touch installed
fi >&2
echo "$TOOLS/usr/bin"
