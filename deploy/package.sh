#!/bin/sh
# Builds a Debian package and a tarball for this machine's architecture, and prints their paths.
set -eu
umask 022

usage() {
    cat <<'END'
usage: deploy/package.sh [--out DIR] [--profile NAME | --bin-dir DIR]

  --out DIR        where to write the packages (default: target/packages)
  --profile NAME   the Cargo profile to build with (default: dist)
  --bin-dir DIR    package the kvnode and kvctl in DIR instead of building them

DEB_MAINTAINER sets the Maintainer field of the package.
END
}
fail() {
    printf 'package.sh: %s\n' "$*" >&2
    exit 2
}

top=$(cd "$(dirname "$0")/.." && pwd)
target=${CARGO_TARGET_DIR:-$top/target}
out=$target/packages profile='' binaries=''
while [ $# -gt 0 ]; do
    case $1 in
    --out) out=${2:-} ;;
    --profile) profile=${2:-} ;;
    --bin-dir) binaries=${2:-} ;;
    -h | --help) usage && exit ;;
    *) fail "unknown argument $1; see --help" ;;
    esac
    case ${2:--} in -*) fail "$1 needs a value" ;; esac
    shift 2
done
[ -z "$profile" ] || [ -z "$binaries" ] || fail "--profile and --bin-dir cannot be combined"
profile=${profile:-dist}
command -v dpkg-shlibdeps >/dev/null || fail "dpkg-shlibdeps not found; install dpkg-dev"

if [ -z "$binaries" ]; then
    cargo build --locked --manifest-path "$top/Cargo.toml" --target-dir "$target" \
        --profile "$profile" -p quorate-kvnode -p quorate-kvctl
    binaries=$target/$profile
    [ "$profile" != dev ] || binaries=$target/debug
fi
for binary in kvnode kvctl; do
    [ -x "$binaries/$binary" ] || fail "$binaries has no executable $binary; check --bin-dir"
done
version=$("$binaries/kvnode" version)
version=${version#kvnode }
mkdir -p "$out"
out=$(cd "$out" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The tarball has the layout of /usr/local.
name=quorate-$version-linux-$(uname -m)
prefix=$work/$name
for binary in kvnode kvctl; do
    install -D "$binaries/$binary" "$prefix/bin/$binary"
    # Symbols stay, for backtraces and profiles.
    strip --strip-debug "$prefix/bin/$binary"
    for entry in "bash:bash-completion/completions/$binary" "zsh:zsh/site-functions/_$binary" \
        "fish:fish/vendor_completions.d/$binary.fish"; do
        file=$prefix/share/${entry#*:}
        mkdir -p "$(dirname "$file")"
        "$prefix/bin/$binary" completion "${entry%%:*}" >"$file"
    done
    "$prefix/bin/$binary" man --out "$prefix/share/man/man1"
done
gzip -9n "$prefix"/share/man/man1/*.1
install -D -m 644 -t "$prefix/lib/systemd/system" "$top"/deploy/systemd/*
install -D -m 644 -t "$prefix/share/doc/quorate" "$top/README.md" "$top/LICENSE"
install -D -m 644 -t "$prefix/share/doc/quorate/docs" "$top"/docs/*.*
install -D -m 644 -t "$prefix/share/doc/quorate/docs/examples/go" "$top"/docs/examples/go/*
install -D -m 644 -t "$prefix/share/doc/quorate/docs/images" "$top"/docs/images/*
install -D -m 644 -t "$prefix/share/doc/quorate/docs/internals" "$top"/docs/internals/*
install -D -m 644 -t "$prefix/share/quorate" "$top"/deploy/prometheus/* "$top"/deploy/grafana/*
install -m 644 -t "$prefix/share/quorate" "$top/deploy/config/backup.env"
sed 's/^# data-dir =/data-dir =/' "$top/deploy/config/node.toml" >"$prefix/share/quorate/node.toml"
tar --create --gzip --owner 0 --group 0 --file "$out/$name.tar.gz" --directory "$work" "$name"

# The package has the same files under /usr. dpkg-shlibdeps expects a source tree around it.
cd "$work"
root=debian/quorate
install -D -t "$root/DEBIAN" "$top"/deploy/debian/*
mv "$prefix" "$root/usr"
mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
mv "$root/usr/share/doc/quorate/LICENSE" "$root/usr/share/doc/quorate/copyright"
sed -i 's,/usr/local/bin/,/usr/bin/,' "$root"/usr/lib/systemd/system/*.service
install -D -m 644 -t "$root/etc/quorate" "$root/usr/share/quorate/node.toml"
# It may come to hold S3 credentials.
install -m 600 -t "$root/etc/quorate" "$root/usr/share/quorate/backup.env"
printf '/etc/quorate/%s\n' node.toml backup.env >"$root/DEBIAN/conffiles"
touch debian/control
libraries=$(dpkg-shlibdeps -O "$root"/usr/bin/*)
architecture=$(dpkg --print-architecture)
cat >"$root/DEBIAN/control" <<END
Package: quorate
Version: $version
Architecture: $architecture
Maintainer: ${DEB_MAINTAINER:-Quorate maintainers}
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: passwd${libraries:+, ${libraries#*=}}
Section: database
Priority: optional
Description: Raft-replicated, sharded key-value store
 The server kvnode, the command-line client kvctl, and systemd units for a node
 and for scheduled backups.
END
deb=$out/quorate_${version}_$architecture.deb
dpkg-deb --build --root-owner-group "$root" "$deb" >/dev/null
printf '%s\n' "$deb" "$out/$name.tar.gz"
