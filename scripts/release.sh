#!/bin/sh
# The steps of .github/workflows/release.yml, apart from `make dist`.
# Usage: scripts/release.sh STEP TAG, where TAG is, for example, v1.2.3
#
#   check       Checks that all versions equal the tag's and that the release is frozen, and prints
#               its section of CHANGELOG.md.
#   sdks        Builds the Python and npm packages in target/packages.
#   chart       Builds the Helm chart in target/packages, with the pushed images as its default.
#   images      Builds and pushes the images for this machine's architecture.
#   manifests   Combines the pushed images into multi-architecture images.
#   draft       Creates a draft GitHub release with the files in target/packages.
#
# The chart and image steps need IMAGE_PREFIX (HOST/PATH). The image steps also need REGISTRY_USER
# and REGISTRY_PASSWORD.
set -eu
cd "$(dirname "$0")/.."
OUT=$(realpath -m "${CARGO_TARGET_DIR:-target}/packages")

fail() {
    echo "error: $1" >&2
    exit 1
}

# expect_version <file> <the text before the version, at the start of a line>
expect_version() {
    actual=$(sed -n "s/^$2\"\{0,1\}\([^\",]*\).*/\1/p" "$1")
    [ "$actual" = "$version" ] || fail "$1 has '$2$actual', but the tag is $tag"
}

notes() {
    text=$(awk -v heading="## [$version] - " '/^## / { inside = index($0, heading) == 1; next } inside' CHANGELOG.md)
    [ -n "$text" ] || fail "CHANGELOG.md needs a section '## [$version] - YYYY-MM-DD' that lists the changes"
    printf '%s\n' "$text"
}

expect_frozen() {
    frozen=tests/compatibility/releases/$version
    [ -f "$frozen/storage.tar.gz" ] && tar -xzf "$frozen/api.tar.gz" -C "$work" &&
        cmp -s docs/openapi.json "$work/docs/openapi.json" && diff -r proto "$work/proto" >&2 ||
        fail "$frozen is missing or out of date; run 'tests/compatibility/run freeze'"
}

log_in() {
    printf %s "$REGISTRY_PASSWORD" | docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE_PREFIX%%/*}"
}

[ $# = 2 ] || fail "usage: scripts/release.sh check|sdks|chart|images|manifests|draft TAG"
tag=$2
version=${tag#v}
echo "$tag" | grep -Eqx 'v[0-9]+\.[0-9]+\.[0-9]+(-(alpha|beta|rc)\.[0-9]+)?' ||
    fail "the tag '$tag' must have the form v1.2.3 or v1.2.3-rc.1"
case $1 in
    chart | images | manifests) [ -n "${IMAGE_PREFIX:-}" ] || fail "set IMAGE_PREFIX to the images' HOST/PATH" ;;
esac
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

case $1 in
check)
    expect_version Cargo.toml 'version = '
    expect_version sdk/python/pyproject.toml 'version = '
    expect_version sdk/typescript/package.json '  "version": '
    expect_version deploy/helm/boomerang/Chart.yaml 'version: '
    expect_version deploy/helm/boomerang/Chart.yaml 'appVersion: '
    expect_frozen
    notes
    ;;
sdks)
    mkdir -p "$OUT"
    for sdk in python typescript; do
        cp -R "sdk/$sdk" "$work"
        cp LICENSE "$work/$sdk"
    done
    python3 -m venv "$work/venv"
    "$work/venv/bin/pip" install --quiet build
    "$work/venv/bin/python" -m build --outdir "$OUT" "$work/python"
    cd "$work/typescript"
    npm install --ignore-scripts --no-audit --no-fund --silent
    npm pack --silent --pack-destination "$OUT"
    ;;
chart)
    cp -RL deploy/helm/boomerang "$work"
    sed -i "s|repository: boomerang|repository: $IMAGE_PREFIX/boomerang|" "$work/boomerang/values.yaml"
    helm package "$work/boomerang" --destination "$OUT"
    ;;
images)
    suffix=$version-$(dpkg --print-architecture)
    docker build --file deploy/docker/Dockerfile --target server --tag "$IMAGE_PREFIX/boomerang:$suffix" .
    docker build --file deploy/docker/Dockerfile --target worker --tag "$IMAGE_PREFIX/boomerang-worker:$suffix" .
    for image in boomerang boomerang-worker; do docker run --rm "$IMAGE_PREFIX/$image:$suffix" --version; done
    log_in
    for image in boomerang boomerang-worker; do docker push "$IMAGE_PREFIX/$image:$suffix"; done
    ;;
manifests)
    log_in
    for image in boomerang boomerang-worker; do
        name=$IMAGE_PREFIX/$image:$version
        docker buildx imagetools create --tag "$name" "$name-amd64" "$name-arm64"
    done
    ;;
draft)
    notes >"$work/notes"
    (cd "$OUT" && sha256sum boomerang* >SHA256SUMS)
    case $version in *-*) is_prerelease=true ;; *) is_prerelease=false ;; esac
    gh release create "$tag" --draft --verify-tag --prerelease="$is_prerelease" --title "Boomerang $version" \
        --notes-file "$work/notes" "$OUT"/*
    ;;
*) fail "unknown step '$1'; choose from: check sdks chart images manifests draft" ;;
esac
