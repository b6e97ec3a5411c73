#!/usr/bin/env bash
# Applies the patches with seeded bugs to a copy of the source, and fails if a simulator or a unit
# test misses one. See docs/internals/contributing.md#seeded-bugs.
#
#   hunt.sh            hunt the bugs; QUORATE_BUGS (comma-separated) limits those of the Raft core
#   hunt.sh --kvnode   also build target/bugs/kvnode, for the bugs that need real nodes
#   hunt.sh --check    only check that the patches apply
#
# Each patch adds a branch that is selected at run time, so one build serves all bugs.
set -euo pipefail
cd "$(dirname "$0")/../.."
patches=$PWD/tests/bugs
out=$PWD/target/bugs
# The targets that have a test `bugs::seeded_bugs_are_caught`. setup.diff defines the last three.
targets=(core txn_sim crdt_sim state_machine control_plane)

# Copies the given paths to $out/source and patches them there.
patched_copy() {
    mkdir -p "$out/source"
    tar --format=posix -cf - "$@" | tar -xf - -C "$out/source"
    for patch in "$patches/setup.diff" "$patches"/*/*.patch; do
        # Git must not find the enclosing repository, or it would resolve paths against that.
        env -u GIT_DIR -u GIT_WORK_TREE GIT_CEILING_DIRECTORIES="$out" \
            git -C "$out/source" apply --unidiff-zero "$patch" || {
            echo "error: $patch no longer applies" >&2
            exit 1
        }
    done
}

run_cargo() {
    cargo "$1" --quiet --locked --manifest-path "$out/source/Cargo.toml" --target-dir "$out" \
        --profile full --workspace "${targets[@]/#/--test=}" "${@:2}"
}

case "$*" in
"" | --kvnode) ;;
--check)
    out=$(mktemp -d)
    trap 'rm -rf "$out"' EXIT
    patched_copy crates
    exit
    ;;
*)
    echo "usage: $0 [--kvnode | --check]" >&2
    exit 2
    ;;
esac

rm -rf "$out"
trap 'rm -rf "$out/full"' EXIT
patched_copy Cargo.toml Cargo.lock LICENSE README.md crates deploy docs proto tests

# Start from the libraries of the full tier's build. The copies keep their modification times, so Cargo
# rebuilds only the patched crates and their dependents.
mkdir "$out/full"
[ ! -d target/full/build ] || env -C target/full find build -type f \
    ! \( -path 'build/quorate-*' -executable ! -name 'build_script_*' \) \
    -exec cp -a --parents -t "$out/full" {} +

if [ "$*" = --kvnode ]; then
    # Built together with the tests, kvnode shares their libraries.
    run_cargo build --bin kvnode
    cp "$out/full/kvnode" "$out/kvnode"
fi
run_cargo test --no-fail-fast -- --ignored --nocapture bugs::seeded_bugs_are_caught |
    tee "$out/hunt.log"
# A filter that matches no test also succeeds.
if [ "$(grep -c 'ok\. 1 passed' "$out/hunt.log")" != ${#targets[@]} ]; then
    echo "error: each of these targets must run exactly one test: ${targets[*]}" >&2
    exit 1
fi
