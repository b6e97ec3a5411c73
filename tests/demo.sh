#!/usr/bin/env bash
# Runs `kvharness demo`, a Jepsen-style test, and opens its report. It shares the build of the
# quick start, and exits with the verdict: 0 if the history is valid.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo build --bin kvnode --bin kvharness
out=$(mktemp -d -t kvharness-XXXXXX)
verdict=0
cargo run --quiet --bin kvharness -- demo --out "$out" || verdict=$?

# Without a desktop, the path that kvharness has printed is enough.
if [[ -f $out/report.html && -n ${DISPLAY:-}${WAYLAND_DISPLAY:-} ]]; then
    xdg-open "$out/report.html" >/dev/null 2>&1 &
fi
exit "$verdict"
