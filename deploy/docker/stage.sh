#!/bin/sh
# Collects the files that the Dockerfile's final stages add to Debian slim.
#
# Usage: stage.sh BIN_DIR OUT_DIR
set -eu
umask 022
bin=$1 out=$2

stage() { # stage <image> <user's home> <program...>
    root=$out/$1 home=$2
    shift 2
    for program in "$@"; do install -D -m 755 "$bin/$program" "$root/usr/local/bin/$program"; done
    install -D -m 644 "$(dirname "$0")/../../LICENSE" "$root/usr/share/doc/boomerang/LICENSE"
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"
    # Debian's standard accounts, plus ours.
    cp /usr/share/base-passwd/passwd.master "$root/etc/passwd"
    cp /usr/share/base-passwd/group.master "$root/etc/group"
    echo "boomerang:*:10001:10001::$home:/usr/sbin/nologin" >>"$root/etc/passwd"
    echo "boomerang:*:10001:" >>"$root/etc/group"
}

stage server /var/lib/boomerang boomerang boomtool
stage worker /var/lib/boomerang-worker boomerang-worker
mkdir -p "$out/empty"
