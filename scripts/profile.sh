#!/bin/bash
# Flame graphs of a node and its load, as OUT/NAME.svg (default: target/perf).
#
#   scripts/profile.sh [single|bulk|drain|fire|workflow]...     # default: all
#
# BIN names the folder of the release binaries, PERCENT (100) scales the loads, HZ (99) is the samples a second. Needs perf, the right to
# use it, and flamegraph.pl: Debian has them in linux-perf and libdevel-nytprof-perl; FLAMEGRAPH names another copy.
# NODES=3 samples a cluster, as OUT/NAME-3.svg.
set -euo pipefail

BIN=$(realpath "${BIN:-${CARGO_TARGET_DIR:-target}/release}")
: "${OUT:=${CARGO_TARGET_DIR:-target}/perf}" "${PERCENT:=100}" "${HZ:=99}" "${NODES:=1}" "${FLAMEGRAPH:=/usr/share/perl5/Devel/NYTProf/flamegraph.pl}"
fail() { echo "error: $*" >&2 && exit 1; }
command -v perf >/dev/null || fail "no perf: install linux-perf"
[ -f "$FLAMEGRAPH" ] || fail "no $FLAMEGRAPH: install libdevel-nytprof-perl, or set FLAMEGRAPH"
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

# One line for each sample: program, thread, and the frames from the outside in. Left out are those that only start a thread or poll
# a future, and all but the innermost of the kernel's.
fold_stacks() {
    TOOL=$(cat "$WORK/tool") perl -00 -ne '
        my ($head, @lines) = split /\n/;
        my ($thread, $pid) = $head =~ /^\s*(.*?)\s+(\d+)\s*$/ or next;
        my @frames;
        for (@lines) {
            my ($address, $name) = /^\s*(\w+) (.*)/ or next;
            if ($address =~ /^ffff\w{12}$/) { @frames = ("kernel", $name) unless @frames; next }
            $name =~ s/::\{\{closure\}\}|::h[0-9a-f]{16}$|\.llvm\.\d+//g;
            $name =~ s/^<([\w:]+).*>((::\w+)+)$/$1$2/;
            1 while $name =~ s/<[^<>]*>//g;
            next if $name =~ m{/|^\[unknown\]};
            next if @frames && $name =~ /^(tokio::(runtime|task)|std::(sys|thread|rt|panic)|core::(ops|future|pin)|start_thread|_*clone3?$)/;
            $name =~ tr/;/,/;
            unshift @frames, $name unless @frames && $frames[0] eq $name;
        }
        print join(";", $pid == $ENV{TOOL} ? "load" : "node", $thread, @frames), " 1\n";'
}

[ $# -gt 0 ] || set -- single bulk drain fire workflow
mkdir -p "$OUT"
for name; do
    case $name in
        single) load=(register --tasks $((3000 * PERCENT)) --connections 64 --inflight 1) ;;
        bulk) load=(register --tasks $((20000 * PERCENT)) --connections 2 --inflight 2 --batch 1000) ;;
        drain) load=(drain --tasks $((3000 * PERCENT))) ;;
        fire) load=(fire --tasks $((2000 * PERCENT)) --spread $((100 * PERCENT))ms --lead 5s) ;;
        workflow) load=(workflow --runs $((200 * PERCENT)) --chain 0 --fan-out 0) ;;
        *) fail "no load is called '$name': single, bulk, drain, fire or workflow" ;;
    esac
    load+=(--nodes "$NODES")
    [ "$NODES" = 1 ] || name=$name-$NODES
    # shellcheck disable=SC2016 # The inner shell notes its process id, and becomes the load.
    perf record --quiet --no-buildid-cache --freq "$HZ" --call-graph dwarf,32768 --output "$WORK/samples" -- \
        sh -c 'echo $$ >"$0" && exec "$@"' "$WORK/tool" "$BIN/boomerang-bench" "${load[@]}" --quiet >&2
    perf script --input "$WORK/samples" --no-inline --fields comm,pid,ip,sym | fold_stacks >"$WORK/stacks"
    perl "$FLAMEGRAPH" --hash --minwidth 1 --title "boomerang-bench ${load[*]}" <"$WORK/stacks" >"$OUT/$name.svg"
    echo "$OUT/$name.svg"
done
