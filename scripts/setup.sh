#!/bin/sh
# Installs missing build and test dependencies from Debian or Ubuntu packages, and lists them.
# Prints nothing if all are present. With --ci or --dist, also installs the tools that .ci/run or
# `make dist` needs.
set -eu

missing=""
need() { # need <package> <command that succeeds if it is installed>
    if ! sh -c "$2" >/dev/null 2>&1; then missing="$missing $1"; fi
}

need build-essential 'command -v c++ && command -v make'
need clang 'command -v clang'
need libclang-dev 'ls /usr/lib/llvm-*/lib/libclang*.so* /usr/lib/*/libclang*.so* 2>/dev/null | grep -q .'
need protobuf-compiler 'command -v protoc'
# Protobuf's well-known types. protobuf-compiler only recommends this package, and this script does
# not install recommended packages.
need libprotobuf-dev 'ls /usr/include/google/protobuf/descriptor.proto'
# Cluster tests start their own etcd. The package's system service is not used.
need etcd-server 'command -v etcd'
need iproute2 'command -v ip'
# The examples in the guides use curl, and run as tests.
need curl 'command -v curl'
# CI also builds the packages.
if [ "${1:-}" = --dist ] || [ "${1:-}" = --ci ]; then
    need dpkg-dev 'command -v dpkg-shlibdeps'
    need python3 'command -v python3'
fi
if [ "${1:-}" = --ci ]; then
    need python3-venv 'python3 -c "import ensurepip, venv"'
    need npm 'command -v npm'
    need valgrind 'command -v valgrind'
    # scripts/compatibility.sh restores old backups with it.
    need faketime 'command -v faketime'
    # scripts/clients.sh uses these. It and scripts/sdk.sh also need a newer Go than Debian has.
    need default-jdk-headless 'command -v javac'
    need maven 'command -v mvn'
    # The commands in the runbooks use these, and run as a test.
    need jq 'command -v jq'
    need etcd-client 'command -v etcdctl'
    # The tests in deploy/tests use these.
    need systemd 'command -v systemd-analyze'
    need openssl 'command -v openssl'
    need ca-certificates 'ls /etc/ssl/certs/ca-certificates.crt'
    need e2fsprogs 'PATH=$PATH:/usr/sbin:/sbin command -v mkfs.ext4'
fi

if ! command -v cargo >/dev/null 2>&1; then
    echo "error: Rust is missing; install it with rustup (https://rustup.rs) and run this again" >&2
    exit 1
fi
if [ -z "$missing" ]; then
    exit 0
fi
if ! command -v apt-get >/dev/null 2>&1; then
    echo "error: apt-get is not available to install these missing packages:$missing" >&2
    echo "       install your system's equivalents and run this again" >&2
    exit 1
fi
echo "Installing:$missing"
if [ "$(id -u)" = 0 ]; then sudo=""; else sudo="sudo"; fi
# Stop packages from starting their services, which would occupy the default ports.
policy=/usr/sbin/policy-rc.d
created_policy=""
trap 'if [ -n "$created_policy" ]; then $sudo rm -f "$policy"; fi' EXIT
trap 'exit 130' INT TERM
if [ ! -e "$policy" ]; then
    printf '#!/bin/sh\nexit 101\n' | $sudo tee "$policy" >/dev/null
    $sudo chmod +x "$policy"
    created_policy=yes
fi
$sudo env DEBIAN_FRONTEND=noninteractive apt-get update -q
$sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends $missing
