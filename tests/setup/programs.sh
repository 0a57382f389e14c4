#!/usr/bin/env bash
# Installs programs for the tests into build/. A failed download is an error in CI. Elsewhere its tests are skipped.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit

download() { # what is not tested without it, then a command, which gets a second attempt
  local output
  if output=$("${@:2}" 2>&1 || "${@:2}" 2>&1); then return; fi
  printf '%s\nthe download failed: %s NOT TESTED\n' "$output" "$1" >&2
  [ -z "${CI:-}" ] || exit 1
}

from_conda() { # folder, package
  rm -rf "build/$1" # micromamba refuses what an interrupted attempt has left
  timeout 300 micromamba create -y -q -p "$PWD/build/$1" --override-channels -c conda-forge "$2"
}

install() { # folder, package, program, what is not tested without it, a path that replaces it
  [ -n "$5" ] || [ -x "build/$1/bin/$3" ] || download "$4" from_conda "$1" "$2"
}
install helm kubernetes-helm helm "the chart is" "$(command -v helm)"
install redis8 redis-server=8.8 redis-server "agreement with newer Redis commands is" "${REDIS8_SERVER:-}"
install valkey valkey-server=9.1 valkey-server "agreement with Valkey is" "${VALKEY_SERVER:-}"
install seaweedfs seaweedfs weed "backups to S3 are" "$(command -v weed)"
install prometheus prometheus prometheus "firing alerts are" ""
version=$(sed -En 's/.*BASE:-python:([0-9]+\.[0-9]+).*/\1/p' docker/Dockerfile)
install python "python=${version:?docker/Dockerfile names no Python}" "python$version" "the image's Python is" ""

# conda-forge's Prometheus lacks promtool. Debian's package is only unpacked, because installing it would add a service.
unpack_promtool() (
  mkdir -p build/promtool/bin && cd build/promtool || exit
  trap 'rm -f ./*.deb' EXIT
  timeout 300 apt-get download promtool || timeout 300 apt-get download prometheus || { # one package before Debian 13
    apt-get update -qq # the lists may be missing or name a replaced version, so refresh them for the next attempt
    exit 1
  }
  dpkg-deb --fsys-tarfile ./*.deb | tar -x --strip-components 2 ./usr/bin/promtool
  bin/promtool --version
)
command -v promtool >/dev/null || [ -x build/promtool/bin/promtool ] || download "the alert rules are" unpack_promtool
