#!/usr/bin/env bash
# Writes a directory in which docker-compose builds the image from existing static binaries. It has
# the real Compose files and the last stage of the real Dockerfile; only the build stage differs.
#
#   compose-context.sh BIN_DIR OUT_DIR
set -euo pipefail
binaries=$(realpath "$1") context=$(realpath -m "$2")
cd "$(dirname "$0")/../.."

mkdir -p "$context"/{deploy,out/{bin,data,secret,etc}}
cp --parents docker-compose.yml deploy/compose-tls.yml "$context"
install --strip -t "$context/out/bin" "$binaries"/{kvnode,kvctl}
deploy/sbom.sh >"$context/out/sbom.json"
for file in passwd group; do
    sed -n "s|.*echo '\(.*\)' > /out/etc/$file.*|\1|p" deploy/Dockerfile | grep . >"$context/out/etc/$file"
done
{
    printf 'FROM scratch AS build\nCOPY out /out\n'
    sed -n '/^FROM scratch$/,$p' deploy/Dockerfile
} >"$context/deploy/Dockerfile"
