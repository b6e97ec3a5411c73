#!/usr/bin/env bash
# Installs the package as a user would, and runs pytest with these arguments. Without any, it also
# runs the pairwise suite, which needs the package.
# QUORATE_BIN_DIR names the directory of kvnode and kvctl; the default is target/debug.
set -euo pipefail
cd "$(dirname "$0")/../../.."
repository=$PWD work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
QUORATE_BIN_DIR=$(realpath "${QUORATE_BIN_DIR:-target/debug}")
export QUORATE_BIN_DIR CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
export PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PYTHONDONTWRITEBYTECODE=1

# A repository of the working tree, so that the git URL includes uncommitted changes.
git init --quiet --bare "$work/quorate.git"
git=(git --git-dir "$work/quorate.git" --work-tree . -c user.name=test -c user.email=test@invalid)
"${git[@]}" add --all
"${git[@]}" commit --quiet --no-gpg-sign --message snapshot

cd "$work"
python3 -m venv venv
PATH=$work/venv/bin:$PATH
# One unoptimised build tests the git URL, makes the wheel and, with Clippy as its compiler, lints.
RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings MATURIN_PEP517_ARGS="--profile dev" \
    pip wheel --no-cache-dir "git+file://$work/quorate.git#subdirectory=crates/python"
pip install quorate-*-abi3-*.whl 'pytest==9.*' pytest-timeout mypy==2.5.0 grpcio-{tools,status} \
    gevent gunicorn

stubtest quorate._native
mypy --strict "$repository/crates/python/tests"
status=0
pytest -p no:cacheprovider "$repository/crates/python/tests" "$@" || status=1
[ $# -gt 0 ] || "$repository/tests/pairwise/suite.py" || status=1
exit $status
