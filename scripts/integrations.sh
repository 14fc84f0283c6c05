#!/bin/sh
# Tests the programs in $BIN (default: the debug build) against real PostgreSQL, NATS, Kafka and
# RabbitMQ servers. Needs micromamba, a JDK and Maven. Arguments select tests, for example
# 'test_kafka'. With the argument 'install', the script only installs the servers and their clients.
# FULL_SIZE=1 uses the nightly tier's workloads. The argument 'bench_relay' runs the benchmark.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
TOOLS=${TOOLS:-$TARGET/integration-tools}
CONDA_PACKAGES="postgresql=18 rabbitmq-server=4.2"
TESTS=tests/integrations

if [ "$(cat "$TOOLS/installed" 2>/dev/null)" != "$CONDA_PACKAGES" ]; then
    command -v micromamba >/dev/null || { echo "error: install micromamba" >&2 && exit 1; }
    echo "Installing: $CONDA_PACKAGES nats-server"
    rm -rf "$TOOLS"
    # shellcheck disable=SC2086
    micromamba create --quiet --yes --prefix "$TOOLS" --channel conda-forge $CONDA_PACKAGES
    # Unpacked instead of installed, which would add a system service.
    (cd "$TOOLS" && apt-get download -q nats-server && dpkg -x nats-server_*.deb debian)
    echo "$CONDA_PACKAGES" >"$TOOLS/installed"
fi
if ! cmp -s $TESTS/pom.xml "$TOOLS/kafka/pom.xml"; then
    rm -rf "$TOOLS/kafka"
    mvn --batch-mode --quiet --file $TESTS/pom.xml dependency:copy-dependencies -DoutputDirectory="$TOOLS/kafka"
    cp $TESTS/pom.xml "$TOOLS/kafka"
fi
if ! cmp -s $TESTS/requirements.txt "$TOOLS/python/requirements.txt"; then
    python3 -m venv --clear "$TOOLS/python"
    "$TOOLS/python/bin/pip" install --quiet --requirement $TESTS/requirements.txt
    cp $TESTS/requirements.txt "$TOOLS/python"
fi
[ "${1:-}" != install ] || exit 0

BIN=$(realpath -m "${BIN:-$TARGET/debug}")
[ -x "$BIN/boomerang" ] || { echo "error: $BIN/boomerang is missing; run 'make build'" >&2 && exit 1; }
export BIN PATH="$TOOLS/bin:$TOOLS/debian/usr/sbin:$TOOLS/debian/usr/bin:$PATH:/usr/sbin:/sbin"
export CLASSPATH="$TOOLS/kafka/*" PYTHONPATH="$PWD/deploy/tests" PYTHONDONTWRITEBYTECODE=1
cd $TESTS
exec "$TOOLS/python/bin/python" -m unittest --verbose "$@"
