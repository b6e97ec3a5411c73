#!/bin/sh
# Programs that tests need beside those of today's release.
#   tests/programs.sh --can interface-1     exit code 0: the history has the commit of this version
#   tests/programs.sh --build interface-1   the kvnode of a frozen version, from its commit
#   tests/programs.sh --build seeded        today's kvnode with the feature seeded-bugs
# Builds what is missing, and prints the directory with it.
set -eu
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}

# The tests have compiled most of what these programs consist of, and it serves here too: the packages of
# others, and ours if the source is the same. The rest is built in this directory, so that theirs stays.
build() {
    out=$1 source=$2 stale='*quorate*'
    shift 2
    [ "$source" != . ] || stale=
    for part in deps build .fingerprint; do
        [ ! -e "$out/debug/$part" ] || continue
        mkdir -p "$out/debug/$part"
        [ ! -d "$target/debug/$part" ] || find "$target/debug/$part" -mindepth 1 -maxdepth 1 \
            ! -name "$stale" \( -type d -o -name '*.rlib' -o -name '*.rmeta' -o -name '*.so' -o -name '*.d' \) \
            -exec cp -a -t "$out/debug/$part" {} +
    done
    # An example, the smallest, gives the packages the features that the tests need. It is never run.
    ${CARGO:-cargo} build --manifest-path "$source/Cargo.toml" --target-dir "$out" \
        --workspace --bin kvnode --example check --locked "$@" \
        --config profile.dev.package.quorate-checker.opt-level=0 >&2
    echo "$out/debug"
}

if [ "$2" = seeded ]; then
    mkdir -p "$target/seeded"
    set -- --features quorate-kvnode/seeded-bugs
    # A mistake strikes where much happens at once, which takes nodes that are fast enough. They assert
    # what a release does, which leaves less to optimise.
    for part in engine kvnode machine node service transport; do
        set -- "$@" --config "profile.dev.package.quorate-$part.opt-level=1" \
            --config "profile.dev.package.quorate-$part.debug-assertions=false"
    done
    build "$(cd "$target/seeded" && pwd)" . "$@"
    exit
fi
commit=$(cat "tests/frozen/$2/COMMIT")
if [ "$1" = --can ]; then
    exec git cat-file -e "$commit^{commit}"
fi
mkdir -p "$target/frozen/$commit"
out=$(cd "$target/frozen/$commit" && pwd)
if [ -e "$out/built" ]; then
    echo "$out/debug"
    exit
fi
GIT_INDEX_FILE=$out/index git read-tree "$commit"
GIT_INDEX_FILE=$out/index git checkout-index --all --force --prefix="$out/source/"
# Both are compiled anew, and the tests put little load on this version.
build "$out" "$out/source" --config profile.dev.package.quorate-raft.opt-level=0 \
    --config profile.dev.package.sled.opt-level=0
touch "$out/built"
