#!/usr/bin/env bash
# Installs what the image needs into Docker's build cache: the base image, a compiler and raftkv's dependencies. The
# Docker tests then build only raftkv itself. Without a Docker engine it does nothing, which is an error in CI.
set -euo pipefail
cd "$(dirname "$0")/../.."

if ! docker version >/dev/null 2>&1; then
  [ -n "${CI:-}" ] || exit 0
  echo "no Docker engine answers, and CI must test the image" >&2
  exit 1
fi
if [ -z "${BASE:-}" ]; then
  docker/base-image.sh
  export BASE=raftkv-base:12
fi

# The cache belongs to the builder, so choose the same one as tests/docker/compose.py: BuildKit, if any client has it.
client=docker
for candidate in $(type -ap docker); do
  if DOCKER_BUILDKIT=1 "$candidate" build --help >/dev/null 2>&1; then
    client=$candidate
    export DOCKER_BUILDKIT=1
    break
  fi
done
# An empty argument and a missing one have different cache keys. The tests also pass each of these.
arguments=()
for name in BASE PIP_INDEX_URL PIP_EXTRA_INDEX_URL PIP_TRUSTED_HOST PIP_CERT; do
  arguments+=(--build-arg "$name=${!name:-}")
done
"$client" build --quiet --target dependencies "${arguments[@]}" --file docker/Dockerfile . >/dev/null
