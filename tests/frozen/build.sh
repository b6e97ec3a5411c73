#!/usr/bin/env bash
# Provides the kvnode and kvctl of the last release in target/frozen/VERSION, or those of every
# release with QUORATE_RELEASES=all. Each is built once, and then kept in the user's cache.
# With the argument `python`, it also provides the Python package of the last release.
set -eu
cd "$(dirname "$0")/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/quorate/releases/$(rustc --print host-tuple)
mkdir -p "$cache" target/frozen

mapfile -t files < <(printf '%s\n' tests/frozen/*/COMMIT | sort --version-sort)
# The version under test is frozen before it is released, and is nothing to upgrade from.
package=$(cargo pkgid --locked quorate-kvnode)
[ "$(cat "${files[-1]%COMMIT}VERSION")" != "${package##*@}" ] || unset 'files[-1]'
[ "${QUORATE_RELEASES:-}" = all ] || files=("${files[-1]}")
for file in "${files[@]}"; do
    commit=$(cat "$file") link=target/frozen/$(basename "$(dirname "$file")")
    rm -rf "$link"
    ln -s "$cache/$commit" "$link"
    [ ! -d "$cache/$commit" ] || continue

    # The directory gets its name once it is complete.
    out=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf "$out"' EXIT
    mkdir -p "$out/source"
    git archive --output "$out/source.tar" "$commit"
    tar -xf "$out/source.tar" -C "$out/source"

    # Reuse the dependencies that the test build has compiled, but none of our own crates.
    mkdir "$out/debug"
    [ ! -d target/debug/build ] ||
        tar -C target/debug --format=posix --exclude='build/quorate-*' -cf - build | tar -xf - -C "$out/debug"
    # Building an example gives the dependencies the features that they have in the test build.
    cargo build --quiet --locked --manifest-path "$out/source/Cargo.toml" --target-dir "$out" \
        --workspace --bin kvnode --bin kvctl --example check \
        --config 'build.warnings="allow"' --config 'profile.dev.package."*".debug-assertions=false' \
        --config=profile.dev.package.quorate-{checker,client,placement,proto,raft}.opt-level=0
    mv "$out/debug/kvnode" "$out/debug/kvctl" "$out"
    rm -rf "$out/debug" "$out/source" "$out/source.tar"
    # Another checkout may have finished first.
    mv -T "$out" "$cache/$commit" || rm -r "$out"
done

commit=$(cat "${files[-1]}")
if [ "${1:-}" = python ] && [ ! -d "$cache/$commit/python" ]; then
    out=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf "$out"' EXIT
    git archive --output "$out/source.tar" --prefix source/ "$commit"
    tar -xf "$out/source.tar" -C "$out"
    python3 -m venv "$out/venv"
    # The test of the current package compiles the same dependencies into this directory.
    CARGO_TARGET_DIR=$PWD/target MATURIN_PEP517_ARGS="--profile dev" \
        "$out/venv/bin/pip" install --quiet --disable-pip-version-check --no-cache-dir \
        --target "$out/python" "$out/source/crates/python"
    mv -T "$out/python" "$cache/$commit/python" || [ -d "$cache/$commit/python" ]
fi
