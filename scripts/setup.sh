#!/bin/sh
# Installs missing system packages with apt, dnf, pacman or Homebrew, and rustfmt with rustup. Prints
# nothing if all are present. Lists what it cannot install, and fails. SKIP_SETUP=1 skips it.
#
#     scripts/setup.sh [run|test|dist|packages|ci]
#
#   run       what building and `boomerang dev` need
#   test      that, and what `make test` and `make cluster` need (the default)
#   dist      what building the images from source needs
#   packages  that, and what `make dist` needs
#   ci        all of the above, and what .ci/run and `make qualify` need; only on Debian
set -eu
[ "${SKIP_SETUP:-0}" = 0 ] || exit 0

# A requirement's group, its name, the command that succeeds if it is present, and its packages.
# A package of `-` must be installed by hand; see `hint`.
requirements() {
    cat <<'TABLE'
group | name           | probe                 | apt                  | dnf               | pacman    | brew
run   | C++ compiler   | ${CXX:-c++} --version | build-essential      | gcc-c++           | gcc       | -
run   | make           | has make              | make                 | make              | make      | -
run   | libclang       | has_libclang          | libclang-dev         | clang-devel       | clang     | -
run   | protoc         | has ${PROTOC:-protoc} | protobuf-compiler    | protobuf-compiler | protobuf  | protobuf
run   | protobuf types | has_protobuf_types    | libprotobuf-dev      | protobuf-devel    | protobuf  | protobuf
test  | etcd           | has etcd              | etcd-server          | etcd              | -         | etcd
test  | curl           | has curl              | curl                 | curl              | curl      | curl
test  | ip             | is_macos || has ip    | iproute2             | iproute           | iproute2  | -
test  | ps             | has ps                | procps               | procps-ng         | procps-ng | -
test  | rustfmt        | has_rustfmt           | rustfmt              | rustfmt           | -         | -
dist  | python3        | has python3           | python3              | python3           | python    | python
pack  | dpkg-shlibdeps | has_dpkg_tools        | dpkg-dev             | dpkg-dev          | dpkg      | -
pack  | venv           | has_python_venv       | python3-venv         | python3           | python    | python
pack  | npm            | has npm               | npm                  | npm               | npm       | node
ci    | nft            | has nft               | nftables
ci    | faketime       | has faketime          | faketime
ci    | javac          | has javac             | default-jdk-headless
ci    | mvn            | has mvn               | maven
ci    | jq             | has jq                | jq
ci    | age            | has age               | age
ci    | lz4            | has lz4               | lz4
ci    | etcdctl        | has etcdctl           | etcd-client
ci    | systemd        | has systemd-analyze   | systemd
ci    | openssl        | has openssl           | openssl
ci    | certificates   | has_certificates      | ca-certificates
ci    | mkfs.ext4      | has mkfs.ext4         | e2fsprogs
ci    | chromium       | has_chromium          | chromium
ci    | Inter font     | has_inter_font        | fonts-inter
TABLE
}

hint() { # hint <requirement>
    case $system:$1 in
    Darwin:C++* | Darwin:make | Darwin:libclang) echo "run 'xcode-select --install'" ;;
    Darwin:proto*) echo "install Homebrew (https://brew.sh), and run 'brew install protobuf'" ;;
    *:C++*) echo "install GCC or Clang, or set CXX" ;;
    *:libclang) echo "install it with Clang's headers, or set LIBCLANG_PATH to its directory" ;;
    *:protoc) echo "get it from https://github.com/protocolbuffers/protobuf/releases, or set PROTOC" ;;
    *:protobuf*) echo "set PROTOC_INCLUDE to the directory with google/protobuf/descriptor.proto" ;;
    *:etcd) echo "get it from https://github.com/etcd-io/etcd/releases, and add it to PATH" ;;
    *:rustfmt) echo "install the one that belongs to your Rust toolchain, and add it to PATH" ;;
    *) echo "install it, and add it to PATH" ;;
    esac
}

fail() {
    echo "error: $*" >&2
    exit 1
}

# ---- Probes

has() { command -v "$1" >/dev/null || [ -x "/usr/sbin/$1" ] || [ -x "/sbin/$1" ]; }
is_macos() { [ "$system" = Darwin ]; }
has_dpkg_tools() { is_macos || has dpkg-shlibdeps; }
has_python_venv() { python3 -c 'import ensurepip, venv'; }
has_certificates() { any_exists /etc/ssl/certs/ca-certificates.crt; }
has_chromium() { has "${CHROMIUM:-chromium}"; }
has_inter_font() { any_exists /usr/share/fonts/*/inter*; }

# For tools/generate. Runs it, because rustup installs a proxy even if the component is missing.
has_rustfmt() { rustfmt --edition 2024 </dev/null; }

any_exists() {
    for path; do [ ! -e "$path" ] || return 0; done
    return 1
}

# The well-known types, which etcd's API imports. protoc also looks for them beside its executable.
has_protobuf_types() {
    "${PROTOC:-protoc}" ${PROTOC_INCLUDE:+"-I$PROTOC_INCLUDE"} -o /dev/null \
        google/protobuf/descriptor.proto
}

# Searches where the clang-sys crate does, which ignores ldconfig. The `clang` program is not needed.
has_libclang() {
    if [ -n "${LIBCLANG_PATH:-}" ]; then
        [ -f "$LIBCLANG_PATH" ] || contains_libclang "$LIBCLANG_PATH"
        return
    fi
    llvm=$("${LLVM_CONFIG_PATH:-llvm-config}" --prefix) || llvm=
    set -- ${llvm:+"$llvm/lib" "$llvm/lib64"}
    IFS=:
    set -- "$@" ${LD_LIBRARY_PATH:-} ${LIBRARY_PATH:-}
    unset IFS
    if is_macos; then
        toolchain=Toolchains/XcodeDefault.xctoolchain/usr/lib
        set -- "$@" /Library/Developer/CommandLineTools/usr/lib /usr/local/opt/llvm*/lib \
            "$(xcode-select --print-path)/$toolchain" \
            "/Applications/Xcode.app/Contents/Developer/$toolchain"
    else
        set -- "$@" /usr/lib* /usr/lib*/llvm*/lib* /usr/local/lib* /usr/local/llvm*/lib* \
            /usr/lib*/*/ /usr/lib*/*/*/ /usr/local/lib*/*/ /usr/local/lib*/*/*/
    fi
    for dir; do
        # Debian packages the library without the headers that it needs.
        contains_libclang "$dir" &&
            any_exists "$dir"/clang/*/include/stddef.h /usr/lib*/clang/*/include/stddef.h &&
            return
    done
    return 1
}

contains_libclang() {
    any_exists "$1"/libclang.so "$1"/libclang.so.* "$1"/libclang-[0-9]*.so* "$1"/libclang.dylib
}

check_rust() { # check_rust <minimum minor version>
    version=$("${RUSTC:-rustc}" --version 2>/dev/null) && has cargo ||
        fail "Rust is missing; install it with rustup (https://rustup.rs) and run this again"
    minor=${version#rustc 1.}
    [ "${minor%%.*}" -ge "$1" ] ||
        fail "Rust 1.$1 or newer is needed, but this is $version; run 'rustup update'"
}

# Prints `name|package` for each missing requirement.
find_missing() {
    requirements | sed 's/  *| /;/g' | while IFS=';' read -r group name probe apt dnf pacman brew; do
        case " $groups " in *" $group "*) ;; *) continue ;; esac
        if (eval "$probe") </dev/null >/dev/null 2>&1; then continue; fi
        case $manager in
        apt-get) echo "$name|$apt" ;;
        dnf) echo "$name|$dnf" ;;
        pacman) echo "$name|$pacman" ;;
        brew) echo "$name|$brew" ;;
        *) echo "$name|-" ;;
        esac
    done
}

# ---- Installation

find_manager() {
    if is_macos; then set -- brew; else set -- apt-get dnf pacman; fi
    for program; do
        if command -v "$program" >/dev/null; then
            echo "$program"
            return
        fi
    done
}

# Prints one command per line.
install_commands() { # install_commands <package...>
    case $manager in
    apt-get)
        echo "apt-get update -q"
        echo "env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends $*"
        # The tests start their own etcd. If the package adds a service, turn that off.
        unit=$(systemctl show --property=LoadState --value etcd.service 2>/dev/null) || unit=
        case "$unit $* " in not-found*" etcd-server "*) echo "systemctl disable --now etcd" ;; esac
        ;;
    dnf) echo "dnf install -y $*" ;;
    pacman) echo "pacman -S --needed --noconfirm $*" ;;
    brew) echo "brew install $*" ;;
    esac
}

# Announces the commands and runs them. If that is not possible, says why.
install_packages() { # install_packages <package...>
    commands=$(install_commands "$@")
    sudo=
    if [ "$manager" = brew ]; then
        echo "Installing the missing packages takes this command:"
    else
        echo "Installing the missing packages takes these commands, as root:"
        [ "$(id -u)" = 0 ] || sudo=sudo
    fi
    echo "$commands" | sed 's/^/    /'
    if [ -n "$sudo" ]; then
        if ! command -v sudo >/dev/null; then
            echo "Cannot run them, because this user is not root and sudo is missing."
            return
        elif [ -t 0 ]; then
            printf 'Run them with sudo? [y/N] '
            read -r answer || answer=
            case $answer in y | Y | yes) ;; *) return 0 ;; esac
        else
            # Without a terminal, fail instead of waiting for a password.
            sudo="sudo -n"
        fi
    fi
    # The caller reports what a failed command left missing.
    eval "$(echo "$commands" | sed "s/.*/$sudo & || return 0/")"
}

# rustup's minimal profile has no rustfmt, and rustup's proxy would hide the system's package.
add_rustfmt_component() {
    if has_rustfmt >/dev/null 2>&1 || ! has rustup; then return; fi
    echo "Installing rustfmt takes this command:"
    echo "    rustup component add rustfmt"
    rustup component add rustfmt ||
        fail "rustup cannot install rustfmt; install it and run this again, or set SKIP_SETUP=1"
}

# ---- Main

level=${1:-test}
case $level in
run) groups="run" ;;
test) groups="run test" ;;
dist) groups="run dist" ;;
packages) groups="run dist pack" ;;
ci) groups="run test dist pack ci" ;;
*) fail "unknown argument '$level'; use run, test, dist, packages or ci" ;;
esac
system=$(uname -s)
manager=$(find_manager)
[ "$level" != ci ] || [ "$manager" = apt-get ] ||
    fail "the CI suites need Debian; on this system, use 'make test'"
# `rust-version` in Cargo.toml.
check_rust 100
case $groups in *test*) add_rustfmt_component ;; esac

missing=$(find_missing)
packages=$(echo "$missing" | sed -e 's/.*|//' -e '/^-$/d' | sort -u)
if [ -n "$packages" ]; then
    install_packages $packages
    missing=$(find_missing)
fi
[ -n "$missing" ] || exit 0
{
    echo "error: these requirements are missing:"
    echo "$missing" | while IFS='|' read -r name package; do
        label=$name
        [ "$package" = - ] || label="$name (package $package)"
        echo "    $label: $(hint "$name")"
    done
    echo "Install them and run this again, or set SKIP_SETUP=1 to skip this check."
} >&2
exit 1
