#!/usr/bin/env bash
# Installs the committed tree from a git URL, the tarball and the Debian package, and uses each
# installation outside the checkout. Needs root: the installations live in private mount, network
# and PID namespaces, so the machine is left unchanged.
#
#   install.sh                 build with the `cargo install` command of the README
#   install.sh --bin-dir DIR   use these binaries instead
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
units=/usr/lib/systemd/system
as_quorate=(setpriv --reuid quorate --regid quorate --clear-groups)

# Starts a server with the given command, writes and reads a key, and stops the server.
put_and_get() {
    "$@" </dev/null &
    local server=$! deadline=$((SECONDS + 60)) value="hello, $RANDOM"
    until kvctl put greeting "$value"; do
        kill -0 "$server"
        [ $SECONDS -lt $deadline ]
        sleep 0.2
    done
    [ "$(kvctl get greeting)" = "$value" ]
    [ "$(kvnode version --verbose | sed -n 2p)" = "commit: $commit" ]
    # kvctl reports its own commit, and that of each node.
    [ "$(kvctl version -o json | grep -o "\"commit\":\"$commit\"" | wc -l)" -ge 2 ]
    kill "$server"
    wait "$server"
}

# Runs the commands of the backup unit as systemd would, up to the first that fails.
run_backup_unit() {
    local commands
    commands=$(sed -n 's/\$\$/$/g; s/^ExecStart\(Pre\)\?=//p' "$units/quorate-backup.service")
    HOME=/var/lib/quorate "${as_quorate[@]}" env -C / sh -aec "$(cat /etc/quorate/backup.env)
$commands" 2>&1
}

backup_unit_fails_with() {
    local output
    if output=$(run_backup_unit); then return 1; fi
    grep "$1" <<<"$output"
}

# Starts a server with the given command, and backs it up with the installed unit.
scheduled_backups() {
    "$@" </dev/null &
    local server=$! settings=/etc/quorate/backup.env location=/var/backups/quorate first
    kvctl health --wait 1m
    [ "$(stat -c %a $settings)" = 600 ]
    backup_unit_fails_with "set it in $settings"

    install -d -o quorate $location
    echo "LOCATION=$location" >>$settings
    run_backup_unit
    first=$(dirname "$(find $location -name head)")
    kvctl put greeting later
    run_backup_unit
    [ "$(find $location -name head)" = "$first/head" ]
    kvctl backup restore $location --keyspaces default --as restored
    [ "$(kvctl -k restored get greeting)" = later ]

    # Now each run starts a chain and prunes the others, unless one is damaged.
    sed -i 's/--full-every 24h/--full-every 1ms/; s/--keep 7 --older-than 7d/--keep 1/' $settings
    run_backup_unit
    [ ! -e "$first/head" ]
    find $location -name 'base-*' -delete
    backup_unit_fails_with "found .* problem"
    [ "$(find $location -name head | wc -l)" = 2 ]
    kill "$server"
    wait "$server"
}

in_namespaces() {
    local directory
    ip link set lo up
    mkdir overlay
    mount -t tmpfs tmpfs overlay
    for directory in /etc /usr /var; do
        mkdir -p "overlay$directory"/{upper,work}
        mount -t overlay overlay "$directory" \
            -o "lowerdir=$directory,upperdir=overlay$directory/upper,workdir=overlay$directory/work"
    done
    # Hides the machine's systemd from the package's scripts.
    mount -t tmpfs tmpfs /run
    export HOME=$PWD PATH=/usr/sbin:/usr/bin:/sbin:/bin

    echo "--- the binaries alone"
    PATH="$PWD/cargo/bin:$PATH" put_and_get kvnode dev --ephemeral

    echo "--- tarball"
    tar -xzf quorate-*.tar.gz -C /usr/local --strip-components 1 --no-overwrite-dir
    PATH="/usr/local/bin:$PATH" put_and_get kvnode dev --ephemeral
    [ -s /usr/local/share/doc/quorate/docs/monitoring.md ]
    [ -s /usr/local/share/doc/quorate/docs/images/size.svg ]
    rm /usr/local/bin/{kvnode,kvctl}

    echo "--- Debian package"
    # Minimal images tell dpkg to leave out man pages.
    dpkg --path-include '/usr/share/man/*' --install quorate_*.deb
    put_and_get kvnode dev --ephemeral
    local unit=$units/kvnode.service start binary
    systemd-analyze verify --man=no --recursive-errors=no "$unit" "$units"/quorate-backup.{service,timer}
    read -ra start < <(sed -n 's/^ExecStart=//p' "$unit")
    put_and_get "${as_quorate[@]}" "${start[@]}"
    for binary in kvnode kvctl; do
        bash -ec ". /usr/share/bash-completion/completions/$binary; complete -p $binary"
        [ -s "/usr/share/zsh/vendor-completions/_$binary" ]
        [ -s "/usr/share/fish/vendor_completions.d/$binary.fish" ]
        zcat /usr{,/local}/share/man/man1/$binary{,-version}.1.gz | grep -c '^\.TH' | grep -qx 4
    done

    echo "--- scheduled backups"
    scheduled_backups "${as_quorate[@]}" "${start[@]}"

    echo "--- reinstalling keeps the configuration, and purging keeps the data"
    echo "# edited" >>/etc/quorate/node.toml
    dpkg --install quorate_*.deb
    grep -qx "# edited" /etc/quorate/node.toml
    grep -q "^LOCATION=/" /etc/quorate/backup.env
    dpkg --purge quorate
    [ ! -e /usr/bin/kvnode ]
    [ -e /var/lib/quorate/IDENTITY ]
}

set -E
trap 'echo "error: install.sh:$LINENO: $BASH_COMMAND" >&2' ERR
# The script runs itself again as the first process of the new PID namespace.
if [ "${1:-}" = --in-namespaces ] && [ $$ = 1 ]; then
    in_namespaces
    exit
fi
if [ "$(id -u)" != 0 ]; then
    echo "skipped: install.sh: needs root" >&2
    [ "${QUORATE_REQUIRE:-}" != all ]
    exit
fi

# `cargo install` resolves features for each package, and builds a crate again if they differ.
twice=$(for package in quorate-kvnode quorate-kvctl; do
    cargo tree --locked --manifest-path "$top/Cargo.toml" --package $package --prefix none \
        --edges normal,no-proc-macro --no-dedupe --format '{p}|{f}'
done | LC_ALL=C sort -u | cut -d'|' -f1 | uniq -d)
if [ -n "$twice" ]; then
    echo "error: give these the same features in crates/common/features: $twice" >&2
    exit 1
fi

commit=${SOURCE_COMMIT:-$(git -C "$top" rev-parse HEAD)}
export commit
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if [ "${1:-}" = --bin-dir ]; then
    install -D -t "$work/cargo/bin" "${2:?--bin-dir needs a directory}"/{kvnode,kvctl}
else
    install=$(grep '^cargo install ' "$top/README.md")
    (cd "$top" && sh -c "$install"' "$@"' sh --quiet --root "$work/cargo")
fi
cd "$work"
"$top/deploy/package.sh" --bin-dir cargo/bin --out .
unshare --mount --net --pid --mount-proc --kill-child "$top/tests/install.sh" --in-namespaces
