#!/bin/sh
# Beside `boomerang dev`: starts two workers, follows one shell job to its end, and stops them.
set -eu
: "${BIN:?is the folder with boomtool and boomerang-worker}"
if ! "$BIN/boomtool" queue list >/dev/null; then
    echo "Start a node first, in another terminal: make run" >&2
    exit 1
fi
workers=
trap 'kill $workers 2>/dev/null || true; wait' EXIT
trap 'exit 130' INT TERM
for name in ann bob; do
    "$BIN/boomerang-worker" --allow-shell --worker-id "$name" --log warn &
    workers="$workers $!"
    echo "Worker $name is running. To kill it: kill -9 $!"
done
# shellcheck disable=SC2016 # The worker's shell expands it.
counting='for n in $(seq 20); do echo "step $n of 20"; sleep 1; done'
"$BIN/boomtool" job submit --follow --lease 3s --shell "${LINE:-$counting}"
