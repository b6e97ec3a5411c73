#!/usr/bin/env bash
# Builds the kvnode and kvctl of each frozen version from its commit, into target/frozen/VERSION.
set -eu
cd "$(dirname "$0")/../.."

for file in tests/frozen/*/COMMIT; do
    out="$PWD/target/frozen/$(basename "$(dirname "$file")")"
    [ ! -e "$out/kvctl" ] || [ -L "$out/kvctl" ] || continue
    rm -rf "$out"
    # Until the product changes after a release, the test build is that release.
    if git diff --quiet "$(cat "$file")" -- Cargo.{toml,lock} proto crates ':!crates/*/tests/*'; then
        mkdir -p "$out"
        ln -s ../../debug/{kvnode,kvctl} "$out"
        continue
    fi
    mkdir -p "$out/source"
    git archive --output "$out/source.tar" "$(cat "$file")"
    tar -xf "$out/source.tar" -C "$out/source"

    # Reuse the dependencies that the test build has compiled, but none of our own crates.
    for part in deps build .fingerprint; do
        mkdir -p "$out/debug/$part"
        [ ! -d "target/debug/$part" ] || find "target/debug/$part" -mindepth 1 -maxdepth 1 ! -name '*quorate*' \
            \( -type d -o -name '*.rlib' -o -name '*.rmeta' -o -name '*.so' -o -name '*.d' \) \
            -exec cp -a -t "$out/debug/$part" {} +
    done
    # Building an example gives the dependencies the features that they have in the test build.
    cargo build --quiet --locked --manifest-path "$out/source/Cargo.toml" --target-dir "$out" \
        --workspace --bin kvnode --bin kvctl --example check \
        --config 'profile.dev.package."*".debug-assertions=false' \
        --config=profile.dev.package.quorate-{checker,client,placement,proto,raft}.opt-level=0
    mv "$out/debug/kvnode" "$out/debug/kvctl" "$out"
    rm -rf "$out/debug" "$out/source" "$out/source.tar"
done
