# Takes one deployment through every runbook in docs/operations/runbooks.md. Run by runbooks.rs, in
# a temporary directory. The arguments are 11 reserved addresses.
set -euo pipefail

# The deployment. It replaces the page's example: each machine is a directory, and each service is a
# background job of this shell.

ETCD_CLIENT=http://$1 ETCD_PEER=http://$2
TCP=([1]=$3 [2]=$4 [3]=$5) HTTP=([1]=$6 [2]=$7 [3]=$8) PEER=([1]=$9 [2]=${10} [3]=${11})
declare -A PID

HOST=([1]=127.0.0.1 [2]=127.0.0.1 [3]=127.0.0.1)
CLUSTER=boomerang CONFIG=./node.toml DATA_DIR=./data BACKUPS=$PWD/backups
export ETCDCTL_ENDPOINTS=$ETCD_CLIENT
export BOOMERANG_ADDR=${TCP[1]},${TCP[2]},${TCP[3]} BOOMERANG_PASSWORD=runbooks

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
        --failover-timeout 3s >>"node-$1.log" 2>&1 &
    PID[$1]=$!
}

# Fails unless the node shuts down cleanly.
stop_node() {
    [[ -v PID[$1] ]] || return 0
    kill "${PID[$1]}"
    wait "${PID[$1]}"
    unset "PID[$1]"
}

install_release() { echo "BOOMERANG_TEST_FORMAT=$NEXT_FORMAT" >"node-$1/release"; }

start_etcd() {
    etcd --data-dir etcd --logger zap --log-level warn --initial-cluster "default=$ETCD_PEER" \
        --listen-client-urls "$ETCD_CLIENT" --advertise-client-urls "$ETCD_CLIENT" \
        --listen-peer-urls "$ETCD_PEER" --initial-advertise-peer-urls "$ETCD_PEER" >>etcd.log 2>&1 &
    PID[etcd]=$!
}

trap 'kill -KILL $(jobs -p) 2>/dev/null || true; wait' EXIT

# Faults and checks. The checks do not use the page's definition of a healthy cluster.

# Kills a service, and deletes its data.
destroy() {
    kill -KILL "${PID[$1]}"
    wait "${PID[$1]}" || true
    unset "PID[$1]"
    rm -r "$2"
}

# Runs a section of the page, and deletes its file to record that.
run() {
    echo "== $1 (at $SECONDS s)"
    source "./sections/$1"
    rm "./sections/$1"
}

# Registers a task that is not due during the test, and prints its ID.
register() { boomtool task create x --delay 1h --callback tcp://127.0.0.1:1 --json | jq -er .id; }

has_three_equal_replicas() {
    boomtool cluster verify --json | jq -se 'length == 3 and all(.replicas | length == 3)'
}

has_only_expected_tasks() {
    boomtool task list --all --finished false --json | jq -r .id | sort | diff <(sort tasks) -
}

is_delivering() { boomtool cluster status --json | jq -se 'all(.reachable and .paused_shards == 0)'; }

# Checks that the cluster is whole, has exactly the tasks in the file `tasks`, and accepts another.
check_cluster() {
    echo "== checking the cluster (at $SECONDS s)"
    wait_until has_only_expected_tasks
    wait_until is_delivering
    register >>tasks
    # Comes last, so that any one node has the new task.
    wait_until has_three_equal_replicas
}

# The scenario.

for n in 1 2 3; do
    mkdir "node-$n"
    touch "node-$n/release"
    cat >"node-$n/$CONFIG" <<EOF
data-dir = "$DATA_DIR"
admin-password = "$BOOMERANG_PASSWORD"
shards = 2
disk-reserve = 1
callback-allow = "127.0.0.1:1"
EOF
done
run 'Before you start'
start_etcd
start_node 1
wait_until is_ready 1
register >tasks

run 'Grow from one node to three'
check_cluster

has_clients() { boomtool client list --json | jq -se "map(.name) - [\"admin\"] == $1"; }
boomtool namespace add trial
wait_until boomtool client add trial-admin --new-password trial-admin --role admin@trial
wait_until boomtool client add trial-app --new-password trial-app --role producer@trial
wait_until has_clients '["trial-admin", "trial-app"]'
run 'Remove an abusive tenant'
wait_until has_clients '[]'
check_cluster

destroy 3 node-3/data
run 'Replace a node'
check_cluster

destroy etcd etcd
register >>tasks
run 'Lost etcd'
etcdctl get "/boomerang/$CLUSTER/groups/2" --print-value-only | jq -se '.[0].replicas | length == 3'
check_cluster

destroy 2 node-2/data
destroy 3 node-3/data
run 'Lost quorum'
cp tasks tasks-in-backup
check_cluster

# The restore must undo the task that the last check registered.
run 'Restore a backup'
mv tasks-in-backup tasks
check_cluster

# This comes last, because `restore` rejects a backup in the test-only format.
run 'Upgrade'
for n in 1 2 3; do wait_until jq -e ".format == $NEXT_FORMAT" "node-$n/data/boomerang.json"; done
check_cluster
