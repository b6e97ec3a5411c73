#!/usr/bin/env bash
# Unpacks the etcd and etcdctl of Debian unstable, the peer of kvbench, into DIR/bin. It uses the
# Debian mirror that apt is configured for, installs nothing, and leaves apt's state alone.
#
#   .ci/fetch-etcd.sh DIR [SUITE]
set -euo pipefail

home=$(realpath -m "${1:?usage: .ci/fetch-etcd.sh DIR [SUITE]}") suite=${2:-unstable}
# shellcheck disable=SC2016 # apt expands the field.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
: "${mirror:?apt knows no Debian mirror; run apt-get update}"

state=$(mktemp -d)
trap 'rm -r "$state"' EXIT
cd "$state"
mkdir -p lists/partial "$home/bin"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >sources.list
apt=(apt-get -qq -o "APT::Sandbox::User=$(id -un)" -o Acquire::Languages=none
    -o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o "Dir::State::Lists=$state/lists" -o Dir::State::Status=/dev/null -o "Dir::Cache=$state")
"${apt[@]}" update --error-on=any
"${apt[@]}" download etcd-server etcd-client
for package in *.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -xC "$home" --strip-components=2 ./usr/bin
done
# Fails if the binary needs a newer C library than this system has.
"$home/bin/etcd" --version
