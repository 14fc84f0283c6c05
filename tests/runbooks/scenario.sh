# Takes one deployment through every runbook in docs/operations/runbooks.md, with a backlog and
# while an application works. `run` and tests/it/operations/runbooks.rs start it in an empty
# directory. The arguments are 12 unused addresses of one host. The variables are:
#
#   PART, SIZE   See `run`.
#   BENCHMARK    If set, the nodes have default settings, and adding shards has time limits.
#   NEXT_FORMAT  The test-only format to upgrade to. Optimized programs lack it, so without this
#                variable the upgrade installs the same release again.
set -euo pipefail
HERE=$(dirname "$0")
[[ $PART == @(all|rebalance) ]] || { echo "unknown part '$PART'; use all or rebalance" >&2; exit 2; }

# The deployment. It replaces the page's example: each machine is a directory, and each service is a
# background job of this shell.

ETCD_CLIENT=http://$1 ETCD_PEER=http://$2
TCP=([1]=$3 [2]=$4 [3]=$5) HTTP=([1]=$6 [2]=$7 [3]=$8) PEER=([1]=$9 [2]=${10} [3]=${11})
RECEIVER=${12}
declare -A PID

HOST=([1]=${1%:*} [2]=${1%:*} [3]=${1%:*})
CLUSTER=boomerang CONFIG=./node.toml DATA_DIR=./data BACKUPS=$PWD/backups
export ETCDCTL_ENDPOINTS=$ETCD_CLIENT
export BOOMERANG_ADDR=${TCP[1]},${TCP[2]},${TCP[3]} BOOMERANG_PASSWORD=runbooks
export BOOMERANG_PROFILES=/nonexistent no_proxy='*'

if [[ -v BENCHMARK ]]; then
    SETTINGS= SHARDS=4 GROWN_SHARDS=16 PAUSE=100ms
else
    SETTINGS=$'shards = 2\ndisk-reserve = 1\nfailover-timeout = "3s"' SHARDS=2 GROWN_SHARDS=3 PAUSE=500ms
fi

node_url() { echo "http://${HTTP[$1]}"; }

on_node() (
    cd "node-$1"
    shift
    if [[ $* == 'boomerang recover'* ]]; then
        # Provide a terminal, as `ssh -t` does, and confirm the plan.
        script --quiet --return --command "$*" /dev/null <<<yes
    else
        "$@"
    fi
)

start_node() {
    [[ -v PID[$1] ]] && return
    env --chdir "node-$1" $(<"node-$1/release") boomerang serve --config "$CONFIG" \
        --tcp-addr "${TCP[$1]}" --http-addr "${HTTP[$1]}" --peer-addr "${PEER[$1]}" \
        >>"node-$1.log" 2>&1 &
    PID[$1]=$!
}

# Fails unless the node shuts down cleanly.
stop_node() {
    [[ -v PID[$1] ]] || return 0
    kill "${PID[$1]}"
    wait "${PID[$1]}"
    unset "PID[$1]"
    LAST_STOP=$(now)
}

install_release() { echo "${NEXT_FORMAT:+BOOMERANG_TEST_FORMAT=$NEXT_FORMAT}" >"node-$1/release"; }

start_etcd() {
    etcd --data-dir etcd --logger zap --log-level warn --initial-cluster "default=$ETCD_PEER" \
        --listen-client-urls "$ETCD_CLIENT" --advertise-client-urls "$ETCD_CLIENT" \
        --listen-peer-urls "$ETCD_PEER" --initial-advertise-peer-urls "$ETCD_PEER" >>etcd.log 2>&1 &
    PID[etcd]=$!
}

trap 'kill -KILL $(jobs -p) 2>/dev/null || true; wait' EXIT

# Faults and checks. The checks do not use the page's definition of a healthy cluster.

now() { date +%s.%N; }

check() { python3 "$HERE/check.py" "$@"; }

# Kills a service, and deletes its data.
destroy() {
    kill -KILL "${PID[$1]}"
    wait "${PID[$1]}" || true
    unset "PID[$1]"
    rm -r "$2"
}

# Runs a command as a row of the report, which has the name $1.
phase() {
    echo "== $1 (at $SECONDS s)"
    local start=$(now)
    "${@:2}"
    # `du` fails if a node deletes a file meanwhile.
    echo "$start $(now) $(du -sm 2>/dev/null | cut -f1) $1" >>phases
}

# Runs a section of the page, and deletes its file to record that.
run() {
    phase "$1" source "./sections/$1"
    rm -rf "./sections/$1" node-*/data.old-*
}

# Records that the writes between two times may be lost.
may_lose() { echo "$1 $2" >>may-be-lost; }

load_backlog() { boomerang-bench backlog load "$SIZE" >loaded; }

list_backlog() { boomerang-bench backlog list >listed; }

# Registers a task that is not due during the test, and prints its ID.
register() { boomtool task create x --delay 2d --callback tcp://127.0.0.1:1 --json | jq -er .id; }

has_three_equal_replicas() {
    boomtool cluster verify --json | jq -se "length == $SHARDS + 1 and all(.replicas | length == 3)"
}

has_only_expected_tasks() {
    # The application's tasks are due earlier, and those of the backlog later.
    boomtool task list --all --finished false --json \
        --due-after "$(date -d '1 day' +%s000)" --due-before "$(date -d '3 days' +%s000)" |
        jq -r .id | sort | diff <(sort tasks) -
}

is_delivering() { boomtool cluster status --json | jq -se 'all(.reachable and .paused_shards == 0)'; }

# Checks that the cluster is whole, has the backlog and exactly the tasks in the file `tasks`, accepts
# another, and serves the application. The argument `verified` says that the runbook has compared the
# replicas, which a benchmark then does not repeat.
check_cluster() {
    echo "== checking the cluster (at $SECONDS s)"
    local start=$(now)
    wait_until has_only_expected_tasks
    wait_until is_delivering
    # Listing a large backlog takes longer than a runbook. An item that is lost stays lost.
    if [[ ! -v BENCHMARK || -v IS_LAST_CHECK ]]; then
        wait_until list_backlog
        check backlog
    fi
    check working "$start"
    register >>tasks
    # Comes last, so that any one node has every write from before this time.
    ON_EVERY_NODE=$(now)
    [[ -v BENCHMARK && ${1:-} == verified ]] || wait_until has_three_equal_replicas
}

add_shards() {
    local source target
    source=$(boomerang-bench backlog shard)
    phase 'Add shards' boomtool cluster rebalance --shards "$GROWN_SHARDS"
    SHARDS=$GROWN_SHARDS
    target=$(boomerang-bench backlog shard)
    echo "the large queue was on shard $source, and should now be on another: $target"
    [[ $source != "$target" ]]
    check_cluster
}

finish() {
    check application
    check report ${BENCHMARK+--timed}
}

# The scenario.

python3 "$HERE/sections.py" sections
touch may-be-lost
for n in 1 2 3; do
    mkdir "node-$n"
    touch "node-$n/release"
    cat >"node-$n/$CONFIG" <<EOF
data-dir = "$DATA_DIR"
admin-password = "$BOOMERANG_PASSWORD"
callback-allow = "127.0.0.1:1,$RECEIVER"
$SETTINGS
EOF
done
source 'sections/Before you start'
rm 'sections/Before you start'
start_etcd
start_node 1
wait_until is_ready 1
register >tasks
boomerang-bench application default 0 --listen "$RECEIVER" --backlog --pause "$PAUSE" \
    >events 2>application.log &

if [[ $PART == rebalance ]]; then
    run 'Grow from one node to three'
    phase 'Load three nodes' load_backlog
    IS_LAST_CHECK=1
    add_shards
    finish
    exit
fi

phase 'Load one node' load_backlog
run 'Grow from one node to three'
check_cluster verified

add_shards

has_clients() { boomtool client list --json | jq -se "map(.name) - [\"admin\"] == $1"; }
boomtool namespace add trial
wait_until boomtool client add trial-admin --new-password trial-admin --role admin@trial
wait_until boomtool client add trial-app --new-password trial-app --role producer@trial
wait_until has_clients '["trial-admin", "trial-app"]'
run 'Remove an abusive tenant'
wait_until has_clients '[]'
check_cluster

run 'Erase data'
boomtool namespace list --json | jq -se 'all(.name != "trial")'
check_cluster

destroy 3 node-3/data
run 'Replace a node'
check_cluster verified

destroy etcd etcd
register >>tasks
run 'Lost etcd'
etcdctl get "/boomerang/$CLUSTER/groups/2" --print-value-only | jq -se '.[0].replicas | length == 3'
check_cluster

destroy 2 node-2/data
destroy 3 node-3/data
may_lose "$ON_EVERY_NODE" "$(now)"
run 'Lost quorum'
cp tasks tasks-in-backup
check_cluster verified

# The restore must undo the task that the last check registered.
run 'Restore a backup'
taken=$(boomtool backup list "$BACKUPS" --json | jq -er .taken)
may_lose "$(date -d "$taken" +%s.%N)" "$LAST_STOP"
rm -r "$BACKUPS"
mv tasks-in-backup tasks
check_cluster verified

# This comes last, because `restore` rejects a backup in the test-only format.
run 'Upgrade'
if [[ -v NEXT_FORMAT ]]; then
    for n in 1 2 3; do wait_until jq -e ".format == $NEXT_FORMAT" "node-$n/data/boomerang.json"; done
fi
IS_LAST_CHECK=1
check_cluster

finish
# Fails if the page has a section that did not run.
rmdir sections || { ls sections && false; }
