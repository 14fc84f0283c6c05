#!/bin/sh
# Lines covered by the default tests, by crate and by room of the server, the processes they start included.
# Only the crates of this workspace are compiled anew for it, with counters in them: what they build on stays as it is.
set -eu
cd "$(dirname "$0")/.."
export CARGO_TARGET_DIR="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
folder="$CARGO_TARGET_DIR/coverage"
tools="$folder/tools"
profiles="$folder/profiles"
if ! [ -x "$tools/bin/cov" ]; then
    echo "Installing llvm_profparser, which reads the counters, into $tools, once."
    CARGO_TARGET_DIR="$folder/tools-build" cargo install llvm_profparser --version 0.14.0 --locked --root "$tools"
    rm -rf "$folder/tools-build"
fi
rm -rf "$profiles"
mkdir -p "$profiles"
printf '#!/bin/sh\nexec "$@" -Cinstrument-coverage -Cllvm-args=-runtime-counter-relocation\n' >"$folder/rustc"
chmod +x "$folder/rustc"
# Counters are in the file all the time (%c): most nodes of tests are killed.
export RUSTC_WORKSPACE_WRAPPER="$folder/rustc" LLVM_PROFILE_FILE="$profiles/%m-%p%c.profraw"
cargo test --no-run --message-format json >"$folder/messages"
# A test that fails because counting makes it slow is told of at the end; what it covered counts.
status=0
cargo test --no-fail-fast "$@" || status=$?

# A process that was killed before it had begun leaves an empty one.
for profile in "$profiles"/*.profraw; do
    "$tools/bin/profparser" show --input "$profile" >/dev/null 2>&1 || rm "$profile"
done
set --
for profile in "$profiles"/*.profraw; do set -- "$@" --instr-profile "$profile"; done
for object in $(grep -o '"executable":"[^"]*"' "$folder/messages" | cut -d '"' -f 4 | sort -u); do
    set -- "$@" --object "$object"
done
"$tools/bin/cov" show "$@" >"$folder/lines"
awk -v root="$PWD/" -f scripts/coverage.awk "$folder/lines" | sort
exit "$status"
