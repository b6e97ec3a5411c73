#!/usr/bin/env bash
# Lints every Python file and shell script that is not listed in .ci/unlinted.txt.
set -euo pipefail
cd "$(dirname "$0")/.."

python=() shell=()
while IFS= read -r -d '' file; do
    if [ ! -f "$file" ] || grep -qxF -- "$file" .ci/unlinted.txt; then continue; fi
    IFS= read -r -n 80 first <"$file" || true
    if [[ $file == *.py || $first == '#!/'*python* ]]; then
        python+=("$file")
    elif [[ $file == *.sh || $first =~ ^#!/.*[/\ ](ba|da)?sh( |$) ]]; then
        shell+=("$file")
    fi
done < <(git ls-files -z --cached --others --exclude-standard)

shellcheck --external-sources "${shell[@]}"
[ ${#python[@]} -gt 0 ] || exit 0
ruff check --no-cache --line-length 100 --select E,F,W,B,I,UP "${python[@]}"
mypy --cache-dir target/mypy --ignore-missing-imports --follow-imports silent "${python[@]}"
