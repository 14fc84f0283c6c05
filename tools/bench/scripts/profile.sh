#!/bin/bash
# Records flame graphs of a node and its load generator, as OUT/NAME.svg.
# Usage: tools/bench/scripts/profile.sh [single|bulk|drain|fire|workflow]... (default: all)
#
#   BIN         Directory of the release binaries.
#   OUT         Output directory. Default: target/perf.
#   PERCENT     Scales the workloads. Default: 100.
#   HZ          Samples per second. Default: 99.
#   NODES       Default: 1. NODES=3 profiles a cluster, as OUT/NAME-3.svg.
#   FLAMEGRAPH  Path of flamegraph.pl. Default: the copy in Debian's libdevel-nytprof-perl.
#
# Needs perf (Debian: linux-perf) and permission to use it.
set -euo pipefail

BIN=$(realpath "${BIN:-${CARGO_TARGET_DIR:-target}/release}")
: "${OUT:=${CARGO_TARGET_DIR:-target}/perf}" "${PERCENT:=100}" "${HZ:=99}" "${NODES:=1}" "${FLAMEGRAPH:=/usr/share/perl5/Devel/NYTProf/flamegraph.pl}"
fail() { echo "error: $*" >&2 && exit 1; }
command -v perf >/dev/null || fail "perf is missing: install linux-perf"
[ -f "$FLAMEGRAPH" ] || fail "$FLAMEGRAPH is missing: install libdevel-nytprof-perl, or set FLAMEGRAPH"
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

# Prints one line per sample: program, thread, and frames from outermost to innermost. Omits frames
# that only start a thread or poll a future, and all kernel frames but the innermost.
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
        *) fail "unknown workload '$name'; choose from: single, bulk, drain, fire, workflow" ;;
    esac
    load+=(--nodes "$NODES")
    [ "$NODES" = 1 ] || name=$name-$NODES
    # shellcheck disable=SC2016 # The inner shell saves its PID, then execs the load generator.
    perf record --quiet --no-buildid-cache --freq "$HZ" --call-graph dwarf,32768 --output "$WORK/samples" -- \
        sh -c 'echo $$ >"$0" && exec "$@"' "$WORK/tool" "$BIN/boomerang-bench" "${load[@]}" --quiet >&2
    perf script --input "$WORK/samples" --no-inline --fields comm,pid,ip,sym | fold_stacks >"$WORK/stacks"
    perl "$FLAMEGRAPH" --hash --minwidth 1 --title "boomerang-bench ${load[*]}" <"$WORK/stacks" >"$OUT/$name.svg"
    echo "$OUT/$name.svg"
done
