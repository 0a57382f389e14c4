#!/usr/bin/env bash
# Builds a base image for docker/Dockerfile from Debian packages, for machines that cannot reach an image registry:
#
#   docker/base-image.sh && docker build --build-arg BASE=raftkv-base:12 -f docker/Dockerfile -t raftkv .
#
# Does nothing if the image already exists. Set MIRROR=URL to use a mirror other than deb.debian.org.
set -euo pipefail

image=raftkv-base:12
! docker image inspect "$image" >/dev/null 2>&1 || exit 0

# debootstrap would build the same system, but takes twice as long.
command -v mmdebstrap >/dev/null || {
  sudo=""
  [ "$(id -u)" = 0 ] || sudo=sudo
  $sudo apt-get update -qq
  $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
    -o DPkg::Lock::Timeout=300 mmdebstrap >/dev/null
}

# Remove the documentation to save space. Copy this machine's extra CA certificates, because a package index may be
# signed by one of them.
echo "making $image from Debian packages"
log=$(mktemp)
trap 'rm -f "$log"' EXIT
# shellcheck disable=SC2016 # mmdebstrap passes the new root directory to the hook as $1
mmdebstrap --quiet --variant=apt --include=python3 --dpkgopt=force-unsafe-io \
  --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr \
  --customize-hook='rm -r "$1"/usr/share/doc/* "$1"/usr/share/man/* "$1"/usr/share/info/* "$1"/usr/share/locale/*' \
  --customize-hook='copy-in /usr/local/share/ca-certificates /usr/local/share' \
  bookworm - ${MIRROR:+"$MIRROR"} 2>"$log" |
  docker import --change 'ENV LANG=C.UTF-8' - "$image" >/dev/null || {
  cat "$log" >&2
  docker rmi "$image" >/dev/null 2>&1 || true # a partial image may have been imported
  exit 1
}
