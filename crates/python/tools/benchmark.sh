#!/usr/bin/env bash
# Installs a release build of the package, and runs tests/benchmark.py with these arguments.
set -euo pipefail
cd "$(dirname "$0")/../../.."
export QUORATE_BIN_DIR=${QUORATE_BIN_DIR:-target/release}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}

venv=$CARGO_TARGET_DIR/python-benchmark
[ -d "$venv" ] || python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check grpcio-tools ./crates/python
"$venv/bin/python" -B crates/python/tests/benchmark.py "$@"
