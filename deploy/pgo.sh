#!/bin/sh
# Builds kvnode with profile-guided optimisation: runs an instrumented build under kvbench, then
# rebuilds with the collected profile.
#
#   deploy/pgo.sh          # prints the path of the binary
#
# Needs an llvm-profdata that matches rustc's LLVM: `rustup component add llvm-tools`, or one in
# PATH.
set -eu
cd "$(dirname "$0")/.."

say() { echo "pgo: $*" >&2; }
host="$(rustc -vV | sed -n 's/^host: //p')"
llvm="$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')"
PATH="$(rustc --print sysroot)/lib/rustlib/$host/bin:$PATH"
if ! llvm-profdata --version 2>/dev/null | grep -q "LLVM version $llvm\."; then
    say "needs llvm-profdata of LLVM $llvm: run \`rustup component add llvm-tools\`, or put one in PATH"
    exit 1
fi

out="$(realpath -m "${CARGO_TARGET_DIR:-target}")/pgo"
kvnode="$out/$host/dist/kvnode"
rm -rf "$out/counts"

# An explicit --target keeps RUSTFLAGS away from build scripts and procedural macros.
build() {
    RUSTFLAGS="${RUSTFLAGS:-} $1" \
        cargo build --profile dist --locked --target "$host" --target-dir "$out" -p quorate-kvnode
}
load() {
    LLVM_PROFILE_FILE="$out/counts/%m.profraw" cargo run --profile dist --locked --features full --bin kvbench -- \
        --kvnode "$kvnode" --without-etcd --rounds 1 --keys 20000 --warm-up 100ms --duration 2s "$@" >/dev/null
}

say "building an instrumented kvnode"
build -Cprofile-generate
say "collecting a profile"
load --operations put,get,stale-get,mixed,swap --clients 64
# Larger values exercise checkpoints and reads of checkpointed data.
load --operations put,get,scan --clients 8 --value-size 4096
llvm-profdata merge --output "$out/kvnode.profdata" "$out/counts"
say "rebuilding with the profile"
build "-Cprofile-use=$out/kvnode.profdata"
echo "$kvnode"
