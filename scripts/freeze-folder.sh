#!/bin/bash
# Makes tests/data/folder-<format>: the data folder of a lone node that was killed, with rows in files and others only in its log.
# Once for each new format; tests/it/folder.rs starts a node on each. BIN names the folder with boomerang and boomtool.
set -euo pipefail

BIN=$(realpath "${BIN:?the folder with boomerang and boomtool}")
FOLDER=$(dirname "$0")/../tests/data/folder-${1:?the number of the format}
[ ! -e "$FOLDER" ] || { echo "error: $FOLDER is frozen, and is never made again" >&2 && exit 1; }
WORK=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; rm -rf "$WORK"' EXIT
export BOOMERANG_ADDR=127.0.0.1:19971 BOOMERANG_PASSWORD=boomerang-test

start() {
    (cd "$WORK" && exec "$BIN/boomerang" serve --data-dir data --shards 2 --admin-password $BOOMERANG_PASSWORD --disk-reserve 0 \
        --tcp-addr $BOOMERANG_ADDR --http-addr 127.0.0.1:0 --peer-addr 127.0.0.1:0 >/dev/null) &
    for _ in $(seq 100); do "$BIN/boomtool" task list >/dev/null 2>&1 && return; sleep 0.1; done
    echo "error: the node does not answer" >&2 && exit 1
}
as_orders() { "$BIN/boomtool" --client orders --password orders-password "$@"; }
# Paused, so that they are the same in every year. One payload lies in its task's row, and one apart from it.
register() {
    for bytes in 10 2000; do
        as_orders task register "$(printf "%0${bytes}d" 7)" --every 1h --schedule --name "$1-$bytes" --label "where=$1" --callback queue://later
        as_orders task pause "@$1-$bytes"
    done
}

start
"$BIN/boomtool" client add orders --new-password orders-password
register files
kill $! && wait $!
start
register log
kill -9 $! && wait $! || true
# What RocksDB writes for people, and never reads.
rm "$WORK"/data/db/{LOG,OPTIONS}*
cp -r "$WORK/data" "$FOLDER"
