# Functions for the `run` scripts. Sourcing this file changes to the example's directory.
#
# BIN overrides the directory of Boomerang's programs (default: the output of `make build`).
EXAMPLE=$(realpath "$(dirname "$0")")
cd "$EXAMPLE/../.." && . tests/lib.sh
cd "$EXAMPLE"
# Node data and logs. Removed on exit.
WORK=$(mktemp -d)
# A loopback network for this script alone, so that its fixed ports are free.
LOOPBACK=127.$(($$ / 256 % 254 + 1)).$(($$ % 256))
export PATH="$BIN:$PATH" PYTHONUNBUFFERED=1

pids=
stop_processes() {
    for pid in $pids; do
        kill "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    pids=
}

# An example redefines this to remove its definitions from the node at BOOMERANG_URL.
remove_definitions() { :; }

uses_existing_node=
cleanup() {
    status=$?
    trap '' INT TERM
    stop_processes
    if [ -n "$uses_existing_node" ] && ! remove_definitions >"$WORK/cleanup.log" 2>&1; then
        [ $status != 0 ] || status=1
    fi
    if [ $status != 0 ]; then
        find "$WORK" -maxdepth 1 -name '*.log' -size +0 -exec tail -v -n 20 {} + >&2
    fi
    rm -rf "$WORK"
    exit $status
}
trap cleanup EXIT
trap 'exit 130' HUP INT PIPE TERM

require() { # require <program...>
    for program; do
        case $program in
        boom*) has "$program" || need_built "$program" ;;
        *) need "$program" "install it and try again" ;;
        esac
    done
}

random_hex() {
    od -An -N32 -tx1 /dev/urandom | tr -d ' \n'
}

# Starts a command that is stopped on exit, before the ones that were started earlier.
background() {
    "$@" &
    pids="$! $pids"
}

# Repeats a command until it succeeds, for up to 60 seconds.
wait_for() { # wait_for <description> <command...>
    description=$1 deadline=$(($(date +%s) + 60))
    shift
    until "$@" >/dev/null 2>&1; do
        [ "$(date +%s)" -lt $deadline ] || fail "timed out waiting for $description"
        sleep 0.2
    done
}

# Succeeds once a node has printed its addresses, which means that it is ready.
node_started() { # node_started <PID> <file with its output>
    [ -s "$2" ] || ! kill -0 "$1"
}

wait_for_node() { # wait_for_node <PID> <file with its output>
    wait_for "the node" node_started "$1" "$2"
    [ -s "$2" ] || fail "the node did not start"
}

# Starts a temporary node unless BOOMERANG_URL is set. Exports the node's HTTP URL as BOOMERANG_URL,
# and its TCP address, which boomtool uses, as BOOMERANG_ADDR.
start_node() {
    require curl jq
    if [ -n "${BOOMERANG_URL:-}" ]; then
        nodes=$(curl -fsS "$BOOMERANG_URL/v1/nodes") ||
            fail "BOOMERANG_URL must be the URL of a running 'boomerang dev' node"
        BOOMERANG_ADDR=$(echo "$nodes" | jq -r '.nodes[0].tcp')
        uses_existing_node=yes
    else
        require boomerang
        background boomerang dev --data-dir "$WORK/data" --tcp-addr 127.0.0.1:0 \
            --http-addr 127.0.0.1:0 >"$WORK/node.json" 2>"$WORK/node.log"
        wait_for_node $! "$WORK/node.json"
        BOOMERANG_URL=http://$(jq -r .http "$WORK/node.json")
        BOOMERANG_ADDR=$(jq -r .tcp "$WORK/node.json")
    fi
    export BOOMERANG_URL BOOMERANG_ADDR
}

# From here on, standard output is also recorded for `check_output`.
record_output() {
    mkfifo "$WORK/pipe"
    tee "$WORK/output" <"$WORK/pipe" &
    tee_pid=$!
    exec 3>&1 >"$WORK/pipe"
}

# Stops all processes. Fails unless the recorded output equals the `text` block in the README.
check_output() {
    stop_processes
    exec >&3
    wait $tee_pid
    sed -n '/^```text$/,/^```$/{/^```/!p}' README.md |
        diff -u --label README.md --label output - "$WORK/output" >&2 ||
        fail "the output differs from the README"
}

# Installs the SDK and the given packages in a virtual environment, and activates it.
install_python() { # install_python [pip argument...]
    install_tool "example-${EXAMPLE##*/}" from_pip --editable "$ROOT/sdk/python" "$@"
}

# Installs the packages in package.json, in the directory TOOL.
install_npm() {
    install_tool "example-${EXAMPLE##*/}" from_npm package.json
}

# Compiles the example into $TOOL/dist. TOOL must hold the packages in package.json.
compile_typescript() {
    # The SDK is not published, so build it from this repository.
    sdk=$TOOL/node_modules/boomerang-sdk
    tsc --project "$ROOT/sdk/typescript/tsconfig.build.json" --noCheck --outDir "$sdk/dist"
    cp "$ROOT/sdk/typescript/package.json" "$sdk"
    cp ./*.ts tsconfig.json "$TOOL"
    tsc --project "$TOOL"
}
