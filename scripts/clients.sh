#!/bin/sh
# Generates a Go and a Java client from docs/openapi.json, with the commands in "Generate a client"
# in docs/reference/http-api.md. Compiles them unchanged, and runs the programs in scripts/clients
# against a temporary node. Needs Go 1.26, a JDK and Maven.
#
# BOOMERANG_BIN overrides the server binary (default: the output of `make build`). With the argument
# 'install', the script only installs the generators.
set -eu
cd "$(dirname "$0")/.."
ROOT=$PWD
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
TOOLS=$TARGET/clients
OAPI_CODEGEN=2.9.0
OAPI_RUNTIME=1.10.1
OPENAPI_GENERATOR=7.27.0
JAR=$TOOLS/openapi-generator-cli-$OPENAPI_GENERATOR.jar
export GOBIN="$TOOLS/oapi-codegen-$OAPI_CODEGEN" GOPATH="$TOOLS/go" GOCACHE="$TOOLS/go-cache"
# A read-only module cache would make `cargo clean` fail.
export GOFLAGS='-modcacherw -buildvcs=false'
# The JVMs are short-lived, so the optimizing compiler only costs time.
export MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1"

fail() {
    echo "error: $1" >&2
    exit 1
}
maven() { mvn --batch-mode --quiet -Dmaven.repo.local="$TOOLS/maven" "$@"; }

command -v go >/dev/null || fail "Go is missing; install version 1.26 or newer (https://go.dev/dl)"
for program in javac mvn; do
    command -v $program >/dev/null || fail "$program is missing; run 'scripts/setup.sh --ci'"
done
[ -x "$GOBIN/oapi-codegen" ] || go install "github.com/oapi-codegen/oapi-codegen/v2/cmd/oapi-codegen@v$OAPI_CODEGEN"
[ -f "$JAR" ] || maven dependency:copy -Dartifact="org.openapitools:openapi-generator-cli:$OPENAPI_GENERATOR" \
    -DoutputDirectory="$TOOLS"
[ "${1:-}" != install ] || exit 0

# The directory has a fixed name, because Go's build cache is keyed by path.
work=$TOOLS/work
rm -rf "$work"
mkdir -p "$work/go/boomerang"

cd "$work/go"
cp "$ROOT/scripts/clients/check.go" .
"$GOBIN/oapi-codegen" -generate types,client -package boomerang -o boomerang/client.go "$ROOT/docs/openapi.json"
printf 'module check\n\ngo 1.26.0\n\nrequire github.com/oapi-codegen/runtime v%s\n' $OAPI_RUNTIME >go.mod
go build -mod=mod -o check .

cd "$work"
java -XX:TieredStopAtLevel=1 -jar "$JAR" generate -g java -i "$ROOT/docs/openapi.json" -o java \
    -p useSingleRequestParameter=true,disallowAdditionalPropertiesIfNotPresent=false >generator.log 2>&1 ||
    fail "openapi-generator failed: $(tail -n 30 generator.log)"
# The generator succeeds even if it has skipped a part that it could not translate.
if grep -F '] ERROR ' generator.log; then fail "openapi-generator logged errors; see $work/generator.log"; fi
maven --file java/pom.xml compile dependency:build-classpath -DincludeScope=compile -Dmdep.outputFile="$work/classpath"

data=$(mktemp -d)
mkfifo "$data/started"
export PASSWORD="$data"
"${BOOMERANG_BIN:-$TARGET/debug/boomerang}" serve --data-dir "$data/node" --admin-password "$PASSWORD" --shards 1 \
    --tcp-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 --callback-allow 127.0.0.1:9000 >"$data/started" 2>"$data/log" &
node=$!
trap 'kill $node 2>/dev/null; wait $node 2>/dev/null || true; rm -rf "$data"' EXIT
trap 'exit 1' INT TERM
# The node prints one line when it is ready. The read fails if the node exits first.
exec 3<"$data/started"
read -r ready_line <&3 || fail "the node did not start: $(cat "$data/log")"
url=http://$(echo "$ready_line" | sed 's/.*"http":"\([^"]*\)".*/\1/')

timeout --foreground 120 go/check "$url"
timeout --foreground 120 java -cp "java/target/classes:$(cat classpath)" "$ROOT/scripts/clients/Check.java" "$url"
