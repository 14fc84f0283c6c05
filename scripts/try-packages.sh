#!/bin/sh
# Installs this platform's packages from DIR into a temporary directory, checks that they contain
# the same programs, and runs the README's first job and its test with each SDK.
# Usage: scripts/try-packages.sh DIR [pip|npm] (default: both)
#
# Needs the ports of `boomerang dev`. Only pytest comes from a registry, or from PIP_FIND_LINKS.
case $#:${2:-} in 1: | 2:pip | 2:npm) ;; *) echo "usage: $0 DIR [pip|npm]" >&2 && exit 2 ;; esac
packages=$(cd "$1" && pwd) || exit
cd "$(dirname "$0")/.." && . tests/lib.sh
FIRST_JOB_GOAL_SECONDS=60
READY_SECONDS=60
PROGRAMS="boomerang boomtool"
# The test helpers must find the server by themselves.
unset $(env | sed -n 's/^\(BOOMERANG_[A-Z0-9_]*\)=.*/\1/p') PYTHONPATH NODE_PATH

# save_block <language> <number> <file>
save_block() {
    awk -v fence="\`\`\`$1" -v wanted="$2" '/^```/ { inside = $0 == fence && ++count == wanted; next } inside' \
        "$ROOT/README.md" >"$3"
    [ -s "$3" ] || fail "README.md has no $1 block number $2, which should be $3"
}

expect_same_programs() { # expect_same_programs <directory>
    for program in $PROGRAMS; do
        cmp "$1/$program" "$WORK/$name/bin/$program" || fail "$1/$program differs from the one in $name.tar.gz"
    done
}

# first_job <installer> <directory of the commands> <command...>
first_job() {
    installer=$1
    : >node.out
    "$2/boomerang" dev >node.out 2>node.log &
    # `stop_node` ends this process.
    launcher_pid=$!
    # The node prints a line of JSON when it is ready.
    waited=0
    until grep -q '^{' node.out; do
        kill -0 $launcher_pid 2>/dev/null && [ $((waited += 1)) -le $((READY_SECONDS * 10)) ] ||
            fail "'boomerang dev' from $installer did not start: $(cat node.log)"
        sleep 0.1
    done
    boomtool=$2/boomtool
    shift 2
    "$@" >job.out
    cat job.out
    grep -qF "\"$(tail -n 1 job.out)\"" "$ROOT/README.md" && [ -s job.out ] ||
        fail "'$*' did not print the result that README.md shows"
    report_timing "first job through $installer" $(($(date +%s) - started)) $FIRST_JOB_GOAL_SECONDS s
    "$boomtool" job list
    kill $launcher_pid
    wait $launcher_pid || fail "'boomerang dev' from $installer did not stop cleanly: $(cat node.log)"
    launcher_pid=
}

# The virtual environment is not activated, so its commands are not on PATH.
try_pip() {
    save_block python 1 app.py
    save_block python 2 test_app.py
    python3 -m venv venv
    venv/bin/pip install --quiet --no-index --find-links "$packages" "boomerang-sdk[server]==$version"
    first_job pip venv/bin venv/bin/python app.py
    expect_same_programs venv/bin
    venv/bin/pip install --quiet --disable-pip-version-check pytest==9.2.0
    venv/bin/pytest --quiet test_app.py
}

try_npm() {
    save_block js 1 app.mjs
    save_block js 2 app.test.mjs
    native=boomerang-server-$(node --print 'process.platform + "-" + process.arch')
    echo '{}' >package.json
    npm install --offline --cache "$WORK/npm-cache" --no-audit --no-fund \
        "$packages/boomerang-sdk-$version.tgz" "$packages/boomerang-server-$version.tgz" "$packages/$native-$version.tgz"
    first_job npm node_modules/.bin node app.mjs
    expect_same_programs "node_modules/$native/bin"
    node --test app.test.mjs
}

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
name=boomerang-$version-$(uname -s | tr A-Z a-z)-$arch
[ -f "$packages/$name.tar.gz" ] || fail "$packages/$name.tar.gz is missing; run 'make dist'"
make_work_dir
tar -C "$WORK" -xzf "$packages/$name.tar.gz"
for program in "$WORK/$name"/bin/*; do "$program" --version; done
if [ "$(uname -s)" = Linux ]; then
    dpkg-deb --extract "$packages/boomerang_${version}_$arch.deb" "$WORK/debian"
    diff -r "$WORK/debian/usr/bin" "$WORK/$name/bin" || fail "the Debian package and the tarball have different programs"
fi

for installer in ${2:-pip npm}; do
    echo "Installing through $installer"
    mkdir "$WORK/$installer"
    cd "$WORK/$installer"
    started=$(date +%s)
    "try_$installer"
done
echo "The packages in $packages work."
