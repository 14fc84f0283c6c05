#!/bin/sh
# Packages the programs in BIN for this machine's platform. `make dist` builds them first. Writes a
# tarball, the wheels and npm packages of the server and the SDKs, an SBOM and SHA256SUMS to OUT,
# and on Linux also a Debian package and debug symbols. Prints the size of each stripped program.
#
#   BIN                 The programs, built from this working tree (default: target/dist).
#   OUT                 Output directory (default: target/packages).
#   SOURCE_DATE_EPOCH   Time of all files (default: that of the last commit). The same programs,
#                       working tree and time give the same bytes.
#   GZIP_LEVEL          1 to 9 (default: 9).
#   SKIP_REGISTRIES=1   Leave out the wheels and npm packages.
#
# Only the steps for Linux may use options that the tools of macOS lack.
cd "$(dirname "$0")/.."
BIN=${BIN:-${CARGO_TARGET_DIR:-target}/dist}
. tests/lib.sh
OUT=$(absolute "${OUT:-$TARGET/packages}")
GZIP_LEVEL=${GZIP_LEVEL:-9}
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -c safe.directory='*' log -1 --format=%ct 2>/dev/null || date -r Cargo.toml +%s)}
# The man page of boomerang-postgres replaces the placeholder that boomerang writes before it.
PROGRAMS="boomerang boomtool boomerang-worker boomerang-postgres"
export SOURCE_DATE_EPOCH LC_ALL=C
umask 022

# archive <output> <directory> <member>
# Uses Python, because GNU tar and BSD tar need different options to be reproducible.
archive() {
    python3 - "$2" "$3" <<'PYTHON' >"${1%.gz}"
import os, sys, tarfile

def normalize(member):
    member.mtime = int(os.environ["SOURCE_DATE_EPOCH"])
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member

os.chdir(sys.argv[1])
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", format=tarfile.GNU_FORMAT) as tar:
    tar.add(sys.argv[2], filter=normalize)
PYTHON
    gzip -n "-$GZIP_LEVEL" "${1%.gz}"
}

# install_into <directory> <file>...
install_into() {
    directory=$1
    shift
    mkdir -p "$directory"
    install -m 644 "$@" "$directory"
}

# Writes a stripped program to $tree/bin, and its symbols to where debuggers look for them.
strip_linux() {
    id=$(readelf --notes "$BIN/$1" | sed -n 's/^ *Build ID: //p')
    [ -n "$id" ] || fail "$BIN/$1 has no build ID; link it with --build-id"
    symbols=$work/symbols/.build-id/$(echo "$id" | sed 's|^..|&/|').debug
    mkdir -p "$(dirname "$symbols")"
    objcopy --only-keep-debug "$BIN/$1" "$symbols"
    objcopy --strip-all --remove-section=.comment --add-gnu-debuglink="$symbols" "$BIN/$1" "$tree/bin/$1"
    chmod 644 "$symbols"
}

# Keeps the function names for backtraces. macOS on Arm only runs programs with a valid signature.
strip_darwin() {
    strip -S -o "$tree/bin/$1" "$BIN/$1"
    codesign --force --sign - "$tree/bin/$1"
}

# Adds the files that the tarball and the Debian package share.
add_shared_files() {
    share=$tree/share
    mkdir -p "$share/bash-completion/completions" "$share/zsh/site-functions" "$share/fish/vendor_completions.d"
    for program in $PROGRAMS; do
        env -i "$tree/bin/$program" manual "$share/man/man1"
        env -i "$tree/bin/$program" completions bash >"$share/bash-completion/completions/$program"
        env -i "$tree/bin/$program" completions zsh >"$share/zsh/site-functions/_$program"
        env -i "$tree/bin/$program" completions fish >"$share/fish/vendor_completions.d/$program.fish"
    done
    install_into "$share/boomerang/prometheus" deploy/prometheus/alerts.yml
    install_into "$share/boomerang/grafana" deploy/grafana/dashboards/*.json
    install_into "$share/doc/boomerang" LICENSE CHANGELOG.md
    python3 deploy/sbom.py "$share/doc/boomerang/sbom.cdx.json" "$share/doc/boomerang/THIRD-PARTY-NOTICES"
    cp "$share/doc/boomerang/sbom.cdx.json" "$work/out/$name.cdx.json"
}

build_deb() {
    # In a Debian version, ~ sorts a pre-release before its release.
    deb_version=$(echo "$version" | tr - '~')-1
    root=$work/debian/boomerang
    doc=$root/usr/share/doc/boomerang
    mkdir -p "$root/DEBIAN"
    cp -R "$tree" "$root/usr"
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    rm "$doc/LICENSE"
    mv "$doc/CHANGELOG.md" "$doc/changelog"
    printf 'boomerang (%s) unstable; urgency=medium\n\n  * See changelog.gz.\n\n -- %s  %s\n' \
        "$deb_version" "$(scripts/identity.py get maintainer)" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" >"$doc/changelog.Debian"
    gzip -9n "$doc"/* "$root"/usr/share/man/man1/*
    (
        cd deploy/debian
        install -m 644 copyright "$doc"
        install -D -m 644 lintian-overrides "$root/usr/share/lintian/overrides/boomerang"
        install -D -m 644 -t "$root/usr/lib/systemd/system" ./*.service
        install -D -m 644 -t "$root/etc/boomerang" ./*.toml
        install -m 600 ./*.env "$root/etc/boomerang"
        install -D -m 644 needrestart.conf "$root/etc/needrestart/conf.d/boomerang.conf"
        install -m 755 postinst prerm postrm "$root/DEBIAN"
    )
    (cd "$root" && find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles)
    (cd "$root" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)

    # dpkg-shlibdeps needs a source package's control file, but nothing in it.
    : >"$work/debian/control"
    # Prefer Debian's libraries to those of a compiler that was installed by hand.
    system=/usr/lib/$(dpkg-architecture --query DEB_BUILD_MULTIARCH)
    libraries=$(cd "$work" && dpkg-shlibdeps --warnings=0 -l"$system" -O "$root"/usr/bin/*)
    # Not `du`, whose result depends on the file system.
    kib=$(find "$root/etc" "$root/usr" -type f -printf '%s\n' | awk '{ sum += int(($1 + 1023) / 1024) } END { print sum }')
    sed -e "s/@VERSION@/$deb_version/; s/@ARCH@/$arch/; s/@SIZE@/$kib/" \
        -e "s/@LIBRARIES@/${libraries#shlibs:Depends=}/" \
        deploy/debian/control >"$root/DEBIAN/control"
    find "$root" -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Zgzip "-z$GZIP_LEVEL" --build "$root" "$work/out/boomerang_${version}_$arch.deb" >/dev/null
}

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
for program in $PROGRAMS; do
    [ -x "$BIN/$program" ] || fail "$BIN/$program is missing; run 'make dist', or set BIN"
    actual=$("$BIN/$program" --version)
    [ "$actual" = "$program $version" ] || fail "$BIN/$program is '$actual', but Cargo.toml has version $version; rebuild it"
done
os=$(uname -s | tr A-Z a-z)
if [ "$os" = linux ]; then arch=$(dpkg --print-architecture); else arch=$(uname -m); fi
name=boomerang-$version-$os-$arch
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
tree=$work/$name
mkdir -p "$work/out" "$tree/bin"

echo "Stripping the programs"
for program in $PROGRAMS; do
    "strip_$os" "$program"
    chmod 755 "$tree/bin/$program"
    echo "  $program: $(($(wc -c <"$tree/bin/$program"))) bytes"
done
echo "Writing man pages, completions, license notices and the SBOM"
add_shared_files
if [ "$os" = linux ]; then
    echo "Building the Debian package and the archive of debug symbols"
    build_deb
    archive "$work/out/$name-symbols.tar.gz" "$work/symbols" .build-id
fi
echo "Building the tarball"
install_into "$tree/share/doc/boomerang/examples" deploy/debian/*.service deploy/debian/*.toml deploy/debian/*.env
archive "$work/out/$name.tar.gz" "$work" "$name"
if [ "${SKIP_REGISTRIES:-0}" = 0 ]; then
    echo "Building the wheels and npm packages"
    install_tool dist-python from_pip --requirement deploy/packages/requirements.txt
    install_tool sdk-typescript from_npm sdk/typescript/package.json
    python3 deploy/packages/build.py "$tree" "$TOOL/node_modules" "$work/out"
fi

(cd "$work/out" && shasum -a 256 boomerang* >SHA256SUMS)
mkdir -p "$OUT"
mv "$work"/out/* "$OUT"
echo "Created in $OUT:"
awk '{ print "  " $2 }' "$OUT/SHA256SUMS"
