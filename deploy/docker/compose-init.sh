#!/bin/sh
# Generates the credentials of the Compose files, in the server image. It runs at every
# `docker compose up`, keeps what exists, and can be interrupted at any point.
#
# Usage:
#   compose-init.sh standalone       the administrator's password
#   compose-init.sh cluster NODE...  the same, plus certificates and Grafana's password
#   compose-init.sh worker-key       an API key for the workers; needs a running node
#   compose-init.sh prometheus-key   the same for Prometheus
#
# Each directory under /secrets is a volume that only the services that need it mount.
set -eu
umask 077
BOOMERANG_UID=10001
GRAFANA_UID=472
CERTIFICATE_DAYS=3650
ATTEMPTS_MAX=5

random() { od -An -N16 -tx1 /dev/urandom | tr -d ' \n'; }

create() { # create <file> <text>: does nothing if the file exists
    [ ! -e "$1" ] || return 0
    printf '%s\n' "$2" >"$1.new"
    sync "$1.new"
    mv "$1.new" "$1"
    echo "created $1"
}

certificate() { # certificate <CA's directory> <name> <addresses>
    [ ! -s "$1/$2.pem" ] || return 0
    # Delete what an interrupted run left behind.
    rm -f "$1/$2.pem" "$1/$2.key"
    [ -s "$1/ca.pem" ] || rm -f "$1/ca.pem" "$1/ca.key"
    boomerang certs --out "$1" --days "$CERTIFICATE_DAYS" --node "$2,$3"
}

copy() { # copy <directory> <file...>: replaces each file atomically, as its reader may be running
    directory=$1
    shift
    for file in "$@"; do
        target=$directory/${file##*/}
        if cmp -s "$file" "$target"; then continue; fi
        cp "$file" "$target.new"
        chown --reference="$directory" "$target.new"
        mv "$target.new" "$target"
    done
}

administrator() { # administrator <boomtool's connection flags...>
    create /secrets/node/admin-password "$(random)"
    password=$(cat /secrets/node/admin-password)
    create /secrets/node/boomerang.toml "admin-password = \"$password\""
    if [ ! -e /secrets/node/profiles.toml ]; then
        BOOMERANG_PROFILES=/secrets/node/profiles.toml BOOMERANG_PASSWORD=$password \
            boomtool profile add admin --default "$@"
    fi
    chown -R "$BOOMERANG_UID:$BOOMERANG_UID" /secrets/node
    chown "$BOOMERANG_UID:$BOOMERANG_UID" /secrets/worker /var/backups/boomerang
}

cluster() {
    addresses=$(printf '%s:9973,' "$@")
    administrator --addr "${addresses%,}" --ca /etc/boomerang/ca.pem
    nodes_ca=/secrets/ca/nodes etcd_ca=/secrets/ca/etcd
    for node in "$@"; do
        certificate "$nodes_ca" "$node" "$node,localhost,127.0.0.1"
        copy /secrets/node "$nodes_ca/$node.key" "$nodes_ca/$node.pem"
    done
    chown "$BOOMERANG_UID:$BOOMERANG_UID" /secrets/prometheus
    for volume in node worker prometheus; do
        copy "/secrets/$volume" "$nodes_ca/ca.pem"
        chmod 644 "/secrets/$volume/ca.pem"
    done

    # etcd has its own CA, because any certificate of the nodes' CA authenticates as a node.
    certificate "$etcd_ca" etcd etcd,127.0.0.1
    certificate "$etcd_ca" client client
    install -d -o "$BOOMERANG_UID" -g "$BOOMERANG_UID" /secrets/node/etcd
    copy /secrets/node/etcd "$etcd_ca/ca.pem" "$etcd_ca/client.key" "$etcd_ca/client.pem"
    copy /secrets/etcd "$etcd_ca/ca.pem" "$etcd_ca/etcd.key" "$etcd_ca/etcd.pem"

    create /secrets/grafana/admin-password "$(random)"
    chown -R "$GRAFANA_UID" /secrets/grafana
}

new_key() { # new_key <client> <role>
    # A client must have a password. Nothing uses this one.
    random | boomtool client add "$1" --role "$2" --new-password - >&2 &&
        boomtool client key "$1" --label compose | grep -o 'bmr_[0-9a-f_]*'
}

store_key() { # store_key <client> <role> <file> <text before the key> <text after it>
    # Replace a key that was revoked, or that belongs to data that has since been deleted.
    key=$(grep -os 'bmr_[0-9a-f_]*' "$3" || true)
    if [ -n "$key" ] && BOOMERANG_TOKEN=$key boomtool namespace list >/dev/null; then return; fi
    # Retry, because a request can time out while a new cluster balances its leaders.
    attempt=1
    until key=$(new_key "$1" "$2"); do
        [ "$attempt" -lt "$ATTEMPTS_MAX" ] || exit 1
        attempt=$((attempt + 1))
        sleep 2
    done
    rm -f "$3"
    create "$3" "${4:-}$key${5:-}"
}

case ${1:-} in
    standalone) administrator ;;
    cluster) shift && cluster "$@" ;;
    worker-key) store_key compose-worker worker /secrets/worker/worker.toml 'token = "' '"' ;;
    # Prometheus runs as another user. No other service mounts its volume.
    prometheus-key) umask 022 && store_key compose-prometheus 'viewer@*' /secrets/prometheus/api-key ;;
    *) echo "usage: compose-init.sh standalone | cluster NODE... | worker-key | prometheus-key" >&2 && exit 2 ;;
esac
