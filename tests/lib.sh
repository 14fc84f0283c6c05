# Functions for the suites' `run` scripts. Source this file from the repository root:
#
#     cd "$(dirname "$0")/../.." && . tests/lib.sh
#
# It sets ROOT, TARGET (Cargo's output directory) and BIN (the directory of the programs under test;
# default: the debug build). All three are absolute paths.
set -eu
ROOT=$PWD
absolute() { case $1 in /*) echo "$1" ;; *) echo "$ROOT/$1" ;; esac; }
TARGET=$(absolute "${CARGO_TARGET_DIR:-target}")
given_bin=${BIN:-}
BIN=$(absolute "${BIN:-$TARGET/debug}")
# Pass --features=$FEATURES to each Cargo command for the workspace. One with other features would
# rebuild the server, and replace the program that other suites are testing.
export FEATURES="${FEATURES-brokers}"
export PYTHONDONTWRITEBYTECODE=1

has() { command -v "$1" >/dev/null; }

fail() {
    echo "error: $*" >&2
    exit 1
}

# Ends a suite that lacks a tool or the internet. The runner lists it as not run, with this reason.
not_run() {
    echo "$*" >&2
    exit 77
}

need() { # need <program> [how to get it]
    has "$1" || not_run "$1 is missing; ${2:-run 'scripts/setup.sh ci'}"
}

need_root() {
    [ "$(id -u)" = 0 ] || not_run "this suite needs root for mounts and namespaces"
}

need_built() { # need_built <program...>
    for built; do
        [ -x "$BIN/$built" ] || fail "$BIN/$built is missing; run 'make build'"
    done
}

# Builds the release programs and points BIN at them, unless the caller has set BIN.
use_optimized_programs() {
    [ -z "$given_bin" ] || return 0
    make -C "$ROOT" bench-build
    BIN=$TARGET/release
}

# Prints a measurement for the runner's summary. It meets its goal if it does not exceed it.
report_timing() { # report_timing <name> <integer> <goal> <unit>
    if [ "$2" -le "$3" ]; then verdict=met; else verdict=missed; fi
    echo "timing: $1: $2 $4 (goal $3 $4) $verdict"
}

# Creates the directory WORK. When the script exits, it stops the node and deletes the directory.
make_work_dir() {
    WORK=$(mktemp -d)
    trap 'stop_node; rm -rf "$WORK"' EXIT
    trap 'exit 130' HUP INT TERM
}

# Runs shell commands, some at a time. Prints each one's output when it ends, and fails if any does.
concurrently() { # concurrently <how many at a time> <command...>
    at_a_time=$1
    shift
    printf '%s\0' "$@" | xargs -0 -n 1 -P "$at_a_time" sh -c '
        log=$(mktemp)
        started=$(date +%s)
        if sh -c "$0" >"$log" 2>&1; then result=passed; else result=FAILED; fi
        echo "-- $result in $(($(date +%s) - started)) s: $0" >>"$log"
        cat "$log"
        rm "$log"
        [ $result = passed ]'
}

# ---- Tools

# Sets TOOL to $TARGET/tools/<name>, and adds its `bin` directory to PATH. Runs the installer to
# fill the directory, unless it has already run with the same arguments and Python. An argument that
# names a file counts with its contents. Waits if another suite is installing the same tool.
install_tool() { # install_tool <name> <installer> <argument...>
    TOOL=$TARGET/tools/$1
    shift
    mkdir -p "$TARGET/tools"
    (
        ! has flock || flock 9
        key=$(echo "$TOOL $* $(python3 -V 2>/dev/null)" && for word; do [ ! -f "$word" ] || cksum <"$word"; done)
        [ "$key" != "$(cat "$TOOL/.installed" 2>/dev/null)" ] || exit 0
        echo "Installing $TOOL"
        rm -rf "$TOOL"
        "$@" 9>&- || not_run "cannot install ${TOOL##*/}; see the error above"
        echo "$key" >"$TOOL/.installed"
    ) 9>"$TOOL.lock" >&2
    PATH=$TOOL/bin:$PATH
}

# The installers. `set -e` has no effect in them, so they chain their commands with `&&`.

from_conda() { # from_conda <package=version...>
    need micromamba "see https://mamba.readthedocs.io"
    micromamba create --quiet --yes --prefix "$TOOL" --channel conda-forge "$@"
}

from_pip() { # from_pip <argument of pip install...>
    need python3
    python3 -m venv "$TOOL" && "$TOOL/bin/pip" install --quiet --disable-pip-version-check "$@"
}

from_npm() { # from_npm <package@version, or the path of a package.json>
    need npm
    mkdir "$TOOL" && ln -s node_modules/.bin "$TOOL/bin" || return
    case $1 in *package.json) cp "$1" "$TOOL" && shift ;; esac
    npm install --prefix "$TOOL" --ignore-scripts --no-package-lock --no-audit --no-fund \
        --loglevel error "$@"
}

# Unpacks packages, because installing them would add system services. Only the first must exist.
from_debian() { # from_debian <package...>
    need apt-get "this suite needs Debian or Ubuntu"
    mkdir -p "$TOOL/bin" && cd "$TOOL" || return
    apt-get download -qq "$1" || { apt-get update -qq && apt-get download -qq "$1"; } || return
    shift
    for package; do apt-get download -qq "$package" 2>/dev/null || true; done
    for package in *.deb; do dpkg -x "$package" . && rm "$package" || return; done
    find "$TOOL/usr" ! -type d -path "$TOOL/usr/*bin/*" -exec ln -sf {} bin \;
}

from_cargo() { # from_cargo <crate> <version>
    env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false \
        cargo install --quiet --locked --debug --root "$TOOL" "$1" --version "$2"
}

# conda-forge's build of a Rust program saves minutes of compilation.
from_conda_or_cargo() { # from_conda_or_cargo <crate> <version>
    { has micromamba && from_conda "$1=$2"; } || from_cargo "$@"
}

# These programs run once, so optimizing them would cost more time than it saves. The suites share
# these flags, and with them the compiled standard library.
GO_UNOPTIMIZED="-buildvcs=false '-gcflags=all=-N -l -dwarf=false' -ldflags=-w"

need_go() { need go "install version 1.27 or newer (https://go.dev/dl)"; }

from_go() { # from_go <package@version>
    need_go
    GOBIN=$TOOL/bin GOFLAGS=$GO_UNOPTIMIZED go install "$1"
}

# The JVM is short-lived, so its optimizing compiler only costs time.
maven() {
    need mvn
    MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn --batch-mode --quiet "$@"
}

install_nextest() { install_tool cargo-nextest from_conda_or_cargo cargo-nextest 0.9.132; }

# promtool is a separate package in Debian 13.
install_prometheus() { install_tool prometheus from_debian prometheus promtool; }

# ---- A temporary node

launcher_pid=

# Starts a node with the given server flags. Sets NODE_URL, NODE_TCP, NODE_LOG, and PASSWORD for the
# client `admin`. Call `make_work_dir` first. LAUNCHER_FLAGS holds flags for `cluster run`.
start_node() {
    need jq
    need_built boomerang cluster
    mkfifo "$WORK/commands" "$WORK/replies"
    "$BIN/cluster" run --nodes 1 ${LAUNCHER_FLAGS:-} -- "$@" <"$WORK/commands" >"$WORK/replies" &
    launcher_pid=$!
    exec 7>"$WORK/commands" 8<"$WORK/replies"
    rm "$WORK/commands" "$WORK/replies"
    read -r cluster_json <&8 || fail "the node did not start"
    NODE_URL=$(node_field url)
    NODE_TCP=$(node_field tcp)
    NODE_LOG=$(node_field log)
    PASSWORD=$(printf '%s\n' "$cluster_json" | jq -er .password)
}

# Prints a field of the node's description, such as `pid` or `startup.faktory`.
node_field() { printf '%s\n' "$cluster_json" | jq -er ".nodes[0].$1"; }

stop_node() {
    [ -n "$launcher_pid" ] || return 0
    kill "$launcher_pid" 2>/dev/null || true
    wait "$launcher_pid" || true
    launcher_pid=
}
