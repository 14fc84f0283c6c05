#!/bin/sh
# Checks that this tree is compatible with the releases in tests/compatibility/releases. See
# docs/reference/compatibility.md for the policy. Usage: scripts/compatibility.sh [STEP]
#
#   api       Fails on a breaking change to docs/openapi.json or proto/. Needs Go and npm.
#   storage   Opens each release's data directory and backup with the programs in $BIN (default: the
#             debug build). Needs faketime.
#   install   Only installs the tools for `api`.
#   freeze    Records the API and the storage format as the version in Cargo.toml.
#
# Without a step, the script runs `api` and `storage`.
set -eu
cd "$(dirname "$0")/.."
TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
BIN=$(realpath -m "${BIN:-$TARGET/debug}")
export BIN PYTHONDONTWRITEBYTECODE=1
RELEASES=tests/compatibility/releases
OASDIFF=1.46.0
BUF=1.76.0
TOOLS=$TARGET/compatibility-tools-$OASDIFF-$BUF

fail() {
    echo "error: $1" >&2
    exit 1
}

install_tools() {
    [ ! -e "$TOOLS/installed" ] || return 0
    echo "Installing: oasdiff $OASDIFF, buf $BUF"
    mkdir -p "$TOOLS"
    npm install --prefix "$TOOLS" --ignore-scripts --no-audit --no-fund --silent "@bufbuild/buf@$BUF"
    # Disabling optimization shortens the build.
    GOBIN=$TOOLS go install -gcflags='all=-N -l' "github.com/oasdiff/oasdiff@v$OASDIFF"
    touch "$TOOLS/installed"
}

# The arguments of these two are the old tree and the new tree. oasdiff-levels.txt makes removals
# errors, because the server rejects unknown fields and generated clients use the names.
compare_openapi() {
    "$TOOLS/oasdiff" breaking "$1/docs/openapi.json" "$2/docs/openapi.json" --fail-on ERR --format singleline \
        --severity-levels tests/compatibility/oasdiff-levels.txt
}
compare_protos() {
    against=$(realpath "$1/proto")
    (cd "$2/proto" && "$TOOLS/node_modules/.bin/buf" breaking --against "$against" --error-format json \
        --config '{"version": "v2", "breaking": {"use": ["PACKAGE"]}}')
}

# expect_detected <comparison> <the rule that must fail> <file> <command that edits its input>...
expect_detected() {
    comparison=$1 rule=$2 file=$3
    shift 3
    rm -rf "$work/broken"
    mkdir "$work/broken"
    cp -R --parents docs/openapi.json proto "$work/broken"
    "$@" <"$file" >"$work/broken/$file"
    if "$comparison" . "$work/broken" >"$work/output" 2>&1 || ! grep -q "$rule" "$work/output"; then
        fail "self-test: $comparison did not report $rule: $(cat "$work/output")"
    fi
}

remove_property() {
    python3 -c 'import json, sys
document = json.load(sys.stdin)
del document["components"]["schemas"][sys.argv[1]]["properties"][sys.argv[2]]
json.dump(document, sys.stdout)' "$@"
}

require() { [ -e "$1" ] || fail "no file matches $1; run 'scripts/compatibility.sh freeze'"; }

require_faketime() {
    command -v faketime >/dev/null || fail "faketime is missing; run 'scripts/setup.sh --ci'"
    ! grep -q '<jemalloc>' "$BIN/boomerang" ||
        fail "$BIN/boomerang uses jemalloc, which hangs under faketime; use the programs of 'make build'"
}

check_api() {
    install_tools
    expect_detected compare_openapi request-property-removed docs/openapi.json remove_property NewDateList note
    expect_detected compare_openapi response-optional-property-removed docs/openapi.json remove_property LabelCounts next
    expect_detected compare_protos FIELD_NO_DELETE proto/callback.proto sed '/ payload = /d'
    expect_detected compare_protos FIELD_NO_DELETE proto/callback.proto sed 's/ payload = [0-9]*/ payload = 999/'
    for archive in "$RELEASES"/*/api.tar.gz; do
        require "$archive"
        echo "Comparing with $archive"
        old=$(mktemp -d -p "$work")
        tar -xzf "$archive" -C "$old"
        compare_openapi "$old" . || fail "docs/openapi.json has breaking changes; see docs/reference/compatibility.md"
        compare_protos "$old" . || fail "proto/ has breaking changes; see docs/reference/compatibility.md"
    done
}

check_storage() {
    require_faketime
    for archive in "$RELEASES"/*/storage.tar.gz; do
        require "$archive"
        python3 tests/compatibility/storage.py check "$archive"
    done
}

freeze() {
    require_faketime
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
    [ -z "$(git tag --list "v$version")" ] || fail "v$version is already tagged; set a new version in Cargo.toml"
    [ "$("$BIN/boomerang" --version)" = "boomerang $version" ] || fail "$BIN/boomerang is not version $version; run 'make build'"
    python3 tests/compatibility/storage.py create "$work/storage.tar.gz"
    python3 tests/compatibility/storage.py check "$work/storage.tar.gz"
    tar -czf "$work/api.tar.gz" --owner=0 --group=0 docs/openapi.json proto
    mkdir -p "$RELEASES/$version"
    mv "$work/api.tar.gz" "$work/storage.tar.gz" "$RELEASES/$version"
    echo "Commit $RELEASES/$version"
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
case ${1:-} in
    '') check_api; check_storage ;;
    api) check_api ;;
    storage) check_storage ;;
    install) install_tools ;;
    freeze) freeze ;;
    *) fail "unknown step '$1'; choose from: api storage install freeze" ;;
esac
