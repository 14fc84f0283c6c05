#!/bin/sh
# Stands in for Docker. Tests run it through a link, next to which it keeps its files:
#
#   LINK.COMMAND     the arguments of the latest such command
#   LINK.containers  one file per container, with the arguments of its `run` on separate lines
#   LINK.before      the containers that existed before the latest `run`
#   LINK.root        the files that the containers of the image ours/shell have written
#   LINK.down        if this exists, every command fails
#
# The image's name selects what a container does.

fail() { echo "$2" >&2; exit "$1"; }
state() { echo "{\"Status\": $1}" >"$0.state.$name"; }

echo "$*" >"$0.$1"
[ ! -e "$0.down" ] || fail 1 'Cannot connect to the Docker daemon'
mkdir -p "$0.containers"
cd "$0.containers" || exit
for last; do :; done

case $1 in
info) echo '{"NCPU": 4, "CpuCfsQuota": true, "MemoryLimit": true, "PidsLimit": true}' ;;
image) [ "$last" != ours/missing ] || fail 1 "Error: No such image: $last" ;;
container) cat "$0.state.$last" ;;
cp)
    file=${2#*:}
    [ -e "$0.root$file" ] || fail 1 "Error response from daemon: Could not find the file $file in container ${2%%:*}"
    tar -cf - -C "$0.root" "${file#/}"
    ;;
rm) rm -f "$last" "$0.state.$last" ;;
ps)
    for name in *; do
        for arg; do
            case $arg in
            --filter=label=*) grep -qsxF -- "--${arg#--filter=}" "$name" || continue 2 ;;
            esac
        done
        echo "$name"
    done
    ;;
run)
    name=$4
    { stat -Lc %a "${2#*=}"; cat "${2#*=}"; env; } >"$0.env"
    ls >"$0.before"
    case $* in
    *' -- ours/missing '*)
        printf '%s\n' 'docker: pull access denied' '' "Run 'docker run --help' for more" >&2
        exit 125
        ;;
    esac
    printf '%s\n' "$@" >"$name"
    state '"running", "Running": true'
    case $* in
    *' -- ours/unstartable '*)
        state '"created", "ExitCode": 128, "Error": "no such user"'
        fail 125 'error waiting for container: context canceled'
        ;;
    *' -- ours/shell '*)
        mkdir -p "$0.root/tmp"
        BOOMERANG_RESULT_FILE=$0.root$(sed -n 's/^BOOMERANG_RESULT_FILE=//p' "$0.env") sh -c "$last"
        code=$?
        state "\"exited\", \"ExitCode\": $code"
        exit $code
        ;;
    *' -- ours/hungry '*) state '"exited", "ExitCode": 137, "OOMKilled": true'; exit 137 ;;
    *' -- ours/failing '*) state '"exited", "ExitCode": 125'; exit 125 ;;
    *' -- ours/disconnected '*) fail 125 'error waiting for container: EOF' ;;
    *' -- ours/graceful '*)
        trap 'state "\"exited\", \"ExitCode\": 7"; exit 7' TERM
        echo $PPID
        while :; do sleep 0.05; done
        ;;
    esac
    echo $PPID
    exec sleep 99
    ;;
esac
