#!/usr/bin/env bash
# Runs the benchmarks that have gates, and fails if they miss one that known-misses.txt does not list.
#
#   gates.sh BIN_DIR [ARGUMENT...]   BIN_DIR has kvbench and kvnode; the arguments go to each benchmark
set -euo pipefail
known=$(dirname "$0")/known-misses.txt
errors=$(mktemp)
trap 'rm "$errors"' EXIT

status=0
for benchmark in gray overload; do
    code=0
    "$1/kvbench" "$benchmark" --without-etcd "${@:2}" 2>"$errors" || code=$?
    cat "$errors" >&2
    if [ $code = 3 ]; then
        # An exit code of 3 without a list counts as an unknown miss.
        missed=$(sed '0,/missed gates:$/d' "$errors")
        grep -vEf <(grep '^[^#]' "$known") <<<"$missed" >"$errors" || continue
        sed "s/^/error: $benchmark: /" "$errors" >&2
    elif [ $code = 0 ]; then
        continue
    fi
    status=1
done
exit $status
