#!/bin/sh
# Tests the README's commands in a bare root: a minimal Debian root file system, created by
# scripts/bare-root.sh.
#
# Copies the working tree into the root, mounts the Rust toolchain and the crate sources, and runs
# `make setup`. Then, without a network and with empty caches, it runs `make run` up to the first
# callback and `make test`, and prints how long each took.
#
# Needs root privileges, git, a rustup toolchain, 20 GB of disk and a Debian mirror (apt's, or
# MIRROR). Everything is in a temporary directory and in private namespaces, so no mount or process
# outlives the script.
set -eu
cd "$(dirname "$0")/.."
DISK_GB=20
READY_SECONDS=3600
CALLBACK_SECONDS=30

fail() { # fail <message> [more lines]
    printf 'error: %s\n' "$1" >&2
    shift
    for line in "$@"; do printf '       %s\n' "$line" >&2; done
    exit 1
}

has() { command -v "$1" >/dev/null 2>&1; }

# ---- Stage 1: on the host

# Runs a command in new mount and PID namespaces, which end when the command or this script exits.
# The command runs in the background because the shell handles signals immediately only during
# `wait`.
child=""
in_namespaces() {
    unshare --mount --propagation private --pid --fork --kill-child -- "$@" &
    child=$!
    status=0
    wait "$child" || status=$?
    child=""
    return "$status"
}

cleanup() {
    trap '' INT TERM HUP
    if [ -n "$child" ]; then
        # Use SIGKILL, because unshare defers other signals. That kills the namespace's init
        # process, and with it all other processes in the namespace.
        kill -KILL "$child" 2>/dev/null || true
        wait "$child" 2>/dev/null || true
    fi
    # Retry, because the dying processes may still create files. Their mounts are in a private
    # namespace, so `rm` cannot descend into them.
    tries=0
    until rm -rf --one-file-system "$work" 2>/dev/null; do
        tries=$((tries + 1))
        [ "$tries" -lt 50 ] || fail "cannot delete $work"
        sleep 0.2
    done
}

outside() {
    as_root='sudo env "PATH=$PATH" "HOME=$HOME" scripts/fresh.sh'
    [ "$(id -u)" = 0 ] || fail "this script must run as root:" "$as_root"
    PATH=$PATH:/usr/sbin:/sbin
    umask 022
    has git || fail "git is missing; it is needed to list the files of the working tree"
    if ! has cargo || ! has rustc; then
        fail "cargo or rustc is missing: install Rust with rustup (https://rustup.rs)" "or, if it is installed for another user, run: $as_root"
    fi
    TOOLCHAIN=$(rustc --print sysroot)
    [ -x "$TOOLCHAIN/bin/cargo" ] || fail "cargo is missing from $TOOLCHAIN; install a complete toolchain with rustup"
    CARGO_HOME=${CARGO_HOME:-$HOME/.cargo}
    export TOOLCHAIN CARGO_HOME

    cache=${XDG_CACHE_HOME:-$HOME/.cache}/boomerang
    mkdir -p "$cache"
    output=$(unshare --mount --propagation private --pid --fork -- mount --bind "$cache" "$cache" 2>&1) ||
        fail "cannot create namespaces or mounts: $output" \
            "in a container this needs CAP_SYS_ADMIN, for example with docker run --privileged"
    # Child processes inherit the lock, so it is released only when the last process of a run exits.
    # Once this script has the lock, it is therefore safe to delete the leftovers of a run that was
    # killed.
    exec 9<"$cache"
    flock -n 9 || fail "another scripts/fresh.sh is running"
    rm -rf --one-file-system "$cache"/fresh.*
    free=$(df -Pk "$cache" | awk 'NR == 2 { print int($4 / 1048576) }')
    [ "$free" -ge "$DISK_GB" ] || fail "not enough disk space in $cache: need $DISK_GB GB, have $free GB" \
        "to use another directory, run: XDG_CACHE_HOME=... scripts/fresh.sh"

    work=$(mktemp -d "$cache/fresh.XXXXXX")
    trap cleanup EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    trap 'exit 129' HUP
    root=$work/root
    in_namespaces scripts/bare-root.sh "$root"
    # Copy the working tree, including uncommitted files but not ignored ones.
    git -c safe.directory='*' ls-files -z --cached --others --exclude-standard >"$work/files"
    mkdir -p "$root/root/boomerang" "$root/root/.cargo/registry" "$root/opt/rust"
    tar --null --files-from="$work/files" --ignore-failed-read -cf "$work/tree.tar"
    tar -C "$root/root/boomerang" --no-same-owner -xf "$work/tree.tar"
    # Fetch crates on the host, where cargo's registry access is configured.
    for file in config.toml config; do
        if [ -e "$CARGO_HOME/$file" ]; then cp -L "$CARGO_HOME/$file" "$root/root/.cargo/"; fi
    done
    cargo fetch --locked --quiet --target "$(rustc -vV | sed -n 's/^host: //p')"
    in_namespaces scripts/fresh.sh --inside "$root"
}

# ---- Stage 2: PID 1 of the new namespaces. Its exit kills all other processes in them.

# in_chroot <command...>: runs in the bare root. Only proxy variables are inherited from the host.
in_chroot() {
    chroot "$root" env -i -C /root/boomerang HOME=/root PATH=/opt/rust/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        CARGO_NET_OFFLINE=true ${http_proxy:+"http_proxy=$http_proxy"} ${https_proxy:+"https_proxy=$https_proxy"} \
        ${no_proxy:+"no_proxy=$no_proxy"} "$@"
}

# run_quietly <error message> <command...>: shows the output only if the command fails.
run_quietly() {
    message=$1
    shift
    if ! in_chroot "$@" >"$root.log" 2>&1; then
        tail -n 30 "$root.log" >&2
        fail "$message"
    fi
}

inside() {
    # Make the bare root a mount point, as the root directory is on a real machine. Otherwise the
    # tests could not create namespaces inside it.
    mount --bind "$root" "$root"
    mount -t proc proc "$root/proc" || mount --rbind /proc "$root/proc"
    mount -t sysfs sysfs "$root/sys" 2>/dev/null || true
    # If the bind mount is not permitted, use the device nodes that debootstrap created.
    mount --rbind /dev "$root/dev" || [ -c "$root/dev/null" ] || fail "cannot mount /dev in the bare root"
    mount -o bind,ro "$TOOLCHAIN" "$root/opt/rust"
    # The registry contains only sources, so no build artifacts are shared with the host.
    mount -o bind,ro "$CARGO_HOME/registry" "$root/root/.cargo/registry"
    run_quietly "cannot install the host's trusted certificates" update-ca-certificates

    echo "Setting up: make setup"
    run_quietly "make setup failed in the bare root" make setup
    output=$(in_chroot make --silent setup 2>&1) || fail "the second make setup failed" "$output"
    [ -z "$output" ] || fail "the second make setup was not a no-op" "$output"

    # A loopback-only network namespace proves that the remaining steps work offline, and guarantees
    # that their ports are free.
    exec unshare --net -- scripts/fresh.sh --offline "$root"
}

# ---- Stage 3: build, run and test without a network

# Runs the two example commands that `make run` prints, and expects a callback three seconds later.
first_callback() {
    echo "Running: make run, up to its first callback"
    : >"$root.log"
    in_chroot sh -c 'echo $$ >/root/pid; exec make run' >"$root.log" 2>&1 &
    # The node prints a line of JSON when it is ready.
    if ! timeout "$READY_SECONDS" tail -n +1 -f --pid="$!" "$root.log" | grep -q '^{'; then
        tail -n 30 "$root.log" >&2
        fail "make run exited, or was not ready within $READY_SECONDS seconds"
    fi
    sed -n 's|^  \([^ ]*/boomtool .*\)|\1|p' "$root.log" >"$root/root/lines"
    [ "$(wc -l <"$root/root/lines")" = 2 ] || fail "make run did not print exactly two example commands"
    # The first example command runs in the background, so make the shell wait for it.
    echo wait >>"$root/root/lines"
    output=$(in_chroot timeout "$CALLBACK_SECONDS" sh /root/lines 2>&1) || fail "the example commands of make run failed" "$output"
    printf '%s\n' "$output"
    case $output in *'attempt 1 '*'hello, future me'*) ;; *) fail "no callback arrived within $CALLBACK_SECONDS seconds" ;; esac
    kill -TERM "$(cat "$root/root/pid")"
    wait
}

offline() {
    in_chroot ip link set lo up
    started=$(date +%s)
    first_callback
    echo "First callback $(($(date +%s) - started)) s after a cold start"
    in_chroot make test
    echo "Tests passed $(($(date +%s) - started)) s after a cold start"
}

case ${1:-} in
    "") outside ;;
    --inside | --offline)
        # Outside the private namespaces, the mounts would outlive the script.
        [ $$ = 1 ] || fail "$1 is for internal use"
        root=$2
        "${1#--}"
        ;;
    *) fail "usage: scripts/fresh.sh" ;;
esac
