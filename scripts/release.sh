#!/bin/sh
# The steps of .github/workflows/release.yml, apart from building and testing the packages.
# Usage: scripts/release.sh STEP TAG, where TAG is, for example, v1.2.3
#        scripts/release.sh pin
#
#   pin           Pins each action in .github to the commit of its tag, which stays in a comment.
#                 Needs the internet. The workflow does not run this step.
#   check         Checks the versions, the compatibility fixtures, the project's identity and that
#                 all actions are pinned, and prints the release's section of CHANGELOG.md.
#   branch        Checks that the tag's commit is on origin's main branch.
#   images        Builds this machine's images from the tarball in target/packages, runs a job in
#                 them, and saves them in target/images.
#   chart         Builds the Helm chart in target/release-files.
#   collect       Adds the packages in target/platforms/* and their checksums to target/release-files.
#
# The other steps publish these files. Each can be repeated with the same files.
#
#   pypi-server   Uploads the server's wheels.
#   pypi-sdk      Uploads the Python SDK.
#   npm           Publishes the npm packages.
#   registry      Pushes the images and the chart, as REGISTRY_USER with REGISTRY_PASSWORD.
#   go            Pushes the Go module's tag.
#   github        Publishes the GitHub release.
cd "$(dirname "$0")/.." && . tests/lib.sh
FILES=$TARGET/release-files
IMAGES="boomerang boomerang-worker"
ARCHITECTURES="amd64 arm64"
PLATFORMS="darwin-arm64 linux-amd64 linux-arm64"

# expect_version <file> <the text before the version, at the start of a line>
expect_version() {
    pattern=$(printf %s "$2" | sed 's/\[/\\[/')
    actual=$(sed -n "s/^$pattern\"\{0,1\}\([^\",]*\).*/\1/p" "$1")
    [ "$actual" = "$version" ] || fail "$1 has '$2$actual', but the tag is $tag"
}

notes() {
    text=$(awk -v heading="## [$version] - " '/^## / { inside = index($0, heading) == 1; next } inside' CHANGELOG.md)
    [ -n "$text" ] || fail "CHANGELOG.md needs a section '## [$version] - YYYY-MM-DD' that lists the changes"
    printf '%s\n' "$text"
}

expect_frozen() {
    frozen=tests/compatibility/releases/$version
    [ -f "$frozen/storage.tar.xz" ] && tar -xzf "$frozen/api.tar.gz" -C "$WORK" &&
        cmp -s docs/openapi.json "$WORK/docs/openapi.json" && diff -r proto "$WORK/proto" >&2 ||
        fail "$frozen is missing or out of date; run 'tests/compatibility/run freeze'"
}

# npm rejects a package whose repository is not the one that publishes it.
expect_identity() {
    scripts/identity.py check
    repository=$(scripts/identity.py get repository)
    [ -z "${PUBLISHING_REPOSITORY:-}" ] || [ "$PUBLISHING_REPOSITORY" = "$repository" ] ||
        fail "the packages name $repository, but this is $PUBLISHING_REPOSITORY; run 'scripts/identity.py set'"
}

# Covers all of .github, because the release calls ci.yml, which shares caches with other workflows.
expect_pinned() {
    allowed='uses: (\./\.github/[[:alnum:]_./-]+|[[:alnum:]_./-]+@[0-9a-f]{40})( +#.*)?$'
    ! grep -rnE "uses[\"']? *:" .github | grep -vE "^[^:]+:[0-9]+: *(#|(- )?$allowed)" >&2 ||
        fail "the actions above are not pinned to a full commit hash;" \
            "write each as 'uses: OWNER/NAME@TAG', and run 'scripts/release.sh pin'"
}

pin_actions() {
    # Matches ACTION@TAG and ACTION@COMMIT # TAG.
    commit_prefix='([0-9a-f]{40} # )?'
    references=$(grep -rh 'uses: ' .github |
        sed -nE "s,^ *(- )?uses: ([[:alnum:]_./-]+)@$commit_prefix([[:alnum:]_.-]+)\$,\2@\4,p" | sort -u)
    for reference in $references; do
        action=${reference%@*}
        action_tag=${reference#*@}
        url=${GITHUB_SERVER_URL:-https://github.com}/$(echo "$action" | cut -d/ -f1,2)
        refs=$(git ls-remote "$url" "refs/tags/$action_tag" "refs/tags/$action_tag^{}")
        # An annotated tag has a second line, which names its commit.
        commit=$(echo "$refs" | tail -n 1 | cut -f1)
        [ -n "$commit" ] || fail "$url has no tag $action_tag; write 'uses: $action@TAG' with one of its tags"
        pattern=$(echo "uses: $action@$commit_prefix$action_tag\$" | sed 's/\./\\./g')
        for file in $(grep -rlE "$pattern" .github); do
            text=$(sed -E "s,$pattern,uses: $action@$commit # $action_tag," "$file")
            printf '%s\n' "$text" >"$file"
        done
    done
}

run_job_in() { # run_job_in <server image> <worker image>
    node=$(docker run --detach --network none "$1" dev --insecure-no-auth)
    containers=$node
    trap 'docker rm --force --volumes $containers >/dev/null; rm -rf "$WORK"' EXIT
    containers="$containers $(docker run --detach --network "container:$node" "$2" --allow-shell)"
    script="until boomerang health; do sleep 1; done; boomtool job create --follow --shell 'uname -a'"
    docker exec "$node" timeout 60 sh -c "$script" || {
        for container in $containers; do docker logs "$container" >&2; done
        fail "$1 and $2 did not run a job; their logs are above"
    }
}

# Prints the npm packages, each after those that it depends on.
npm_packages() {
    tar -xzOf "$FILES/boomerang-server-$version.tgz" package/package.json >"$WORK/launcher.json" &&
        jq -er '(.optionalDependencies | keys[]), .name, "boomerang-sdk"' "$WORK/launcher.json"
}

# PyPI accepts a file again if it is identical. uv uses trusted publishing if it has no credentials.
upload_to_pypi() { # upload_to_pypi <file...>
    install_tool uv from_pip uv==0.14.1
    uv publish "$@"
}

if [ "$*" = pin ]; then
    pin_actions
    exit
fi
[ $# = 2 ] || fail "usage: scripts/release.sh STEP TAG; the script's first lines list the steps"
tag=$2
version=${tag#v}
echo "$tag" | grep -Eqx 'v[0-9]+\.[0-9]+\.[0-9]+(-(alpha|beta|rc)\.[0-9]+)?' ||
    fail "the tag '$tag' must have the form v1.2.3 or v1.2.3-rc.1"
# The channel is the npm dist-tag, and the images' second tag.
case $version in
*-*) channel=next is_prerelease=true ;;
*) channel=latest is_prerelease=false ;;
esac
case $1 in check | branch | images | chart | collect) ;; *) expect_identity ;; esac
prefix=$(scripts/identity.py get image_prefix)
make_work_dir

case $1 in
check)
    expect_version Cargo.toml 'version = '
    expect_version sdk/python/pyproject.toml 'version = '
    expect_version sdk/python/pyproject.toml 'server = ["boomerang-server=='
    expect_version sdk/typescript/package.json '  "version": '
    expect_version deploy/helm/boomerang/Chart.yaml 'version: '
    expect_version deploy/helm/boomerang/Chart.yaml 'appVersion: '
    expect_frozen
    expect_identity
    expect_pinned
    notes
    ;;
branch)
    git merge-base --is-ancestor "refs/tags/$tag" refs/remotes/origin/main ||
        fail "$tag is not on main; delete the tag, merge the commit, and tag it there"
    ;;
images)
    arch=$(dpkg --print-architecture)
    server=$prefix/boomerang:$version-$arch
    worker=$prefix/boomerang-worker:$version-$arch
    cp deploy/docker/* "$WORK"
    cp "$TARGET/packages/boomerang-$version-linux-$arch.tar.gz" "$WORK/boomerang.tar.gz"
    docker build --network none --build-arg PROGRAMS=tarball --target server --tag "$server" "$WORK"
    docker build --network none --build-arg PROGRAMS=tarball --target worker --tag "$worker" "$WORK"
    run_job_in "$server" "$worker"
    mkdir -p "$TARGET/images"
    docker save --output "$TARGET/images/$arch.tar" "$server" "$worker"
    ;;
chart)
    cp -RL deploy/helm/boomerang "$WORK"
    helm package "$WORK/boomerang" --destination "$FILES"
    ;;
collect)
    mkdir -p "$FILES"
    for platform in "$TARGET"/platforms/*; do
        printf '%s\n' $PLATFORMS | grep -qxF -- "${platform##*/}" ||
            fail "$platform is not one of the platforms $PLATFORMS; remove it"
        (cd "$platform" && sha256sum --check --quiet SHA256SUMS) || fail "$platform is damaged; build it again"
        # Every platform builds the SDKs and the launchers. The last copy is published.
        cp "$platform"/boomerang* "$FILES"
    done
    packages=$(npm_packages)
    for package in $packages; do
        [ -f "$FILES/$package-$version.tgz" ] || fail "no directory in $TARGET/platforms has $package $version"
    done
    (cd "$FILES" && sha256sum boomerang* >SHA256SUMS)
    ;;
pypi-server)
    # The fallback comes last, because pip would select it while a platform's wheel is missing.
    upload_to_pypi "$FILES"/boomerang_server-*64.whl
    upload_to_pypi "$FILES"/boomerang_server-*-any.whl
    ;;
pypi-sdk)
    upload_to_pypi "$FILES"/boomerang_sdk-*
    ;;
npm)
    packages=$(npm_packages)
    for package in $packages; do
        file=$FILES/$package-$version.tgz
        published=$(npm view "$package@$version" dist.shasum 2>/dev/null) || published=
        case $published in
        "") npm publish --tag "$channel" "$file" ;;
        "$(sha1sum "$file" | cut -d' ' -f1)") echo "$package $version is already published" ;;
        *) fail "npm has another build of $package $version, and cannot replace it; release a new version" ;;
        esac
    done
    ;;
registry)
    printf %s "$REGISTRY_PASSWORD" | docker login --username "$REGISTRY_USER" --password-stdin "${prefix%%/*}"
    for arch in $ARCHITECTURES; do docker load --input "$TARGET/images/$arch.tar"; done
    for image in $IMAGES; do
        name=$prefix/$image
        parts=$(for arch in $ARCHITECTURES; do echo "$name:$version-$arch"; done)
        for part in $parts; do docker push "$part"; done
        docker buildx imagetools create --tag "$name:$version" --tag "$name:$channel" $parts
        digest=$(docker buildx imagetools inspect "$name:$version" --format '{{json .Manifest}}' | jq -er .digest)
        echo "${digest#sha256:}  $name" >>"$WORK/digests"
    done
    # The workflow attests these.
    mv "$WORK/digests" "$TARGET/images/digests"
    helm push "$FILES/boomerang-$version.tgz" "oci://$prefix/charts"
    ;;
go)
    # The tag of a module in a subdirectory starts with that directory.
    git -c credential.helper='!gh auth git-credential' push origin "$tag^{commit}:refs/tags/sdk/go/$tag"
    ;;
github)
    # The release stays a draft until it has all files.
    notes >"$WORK/notes"
    is_draft=$(gh release view "$tag" --json isDraft --jq .isDraft) || {
        gh release create "$tag" --draft --verify-tag --prerelease="$is_prerelease" \
            --title "Boomerang $version" --notes-file "$WORK/notes"
        is_draft=true
    }
    if [ "$is_draft" = true ]; then
        gh release upload "$tag" --clobber "$FILES"/*
        gh release edit "$tag" --draft=false
    fi
    ;;
*) fail "unknown step '$1'; the first lines of scripts/release.sh list the steps" ;;
esac
