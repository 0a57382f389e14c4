#!/usr/bin/env bash
# Installs the programs that the integration tests need, if missing: redis-cli and redis-benchmark, which must work
# unchanged against raftkv; redis-server, the reference for replies; a C compiler for chaos/power; a browser to open
# the report of a chaos run; curl for the HTTP API; protoc, to check the gRPC stubs; Node.js, the reference for the
# patterns of JSON Schema; and the sources of locales, which must not affect scripts.
#
#   tests/setup/system-packages.sh                 install the test dependencies
#   tests/setup/system-packages.sh --bench         also install the servers and build tools for `make bench`
#   tests/setup/system-packages.sh --frameworks    also install the clients that `make frameworks` runs
#   tests/setup/system-packages.sh --grpc          also install Go and the generator of the gRPC stubs
#   tests/setup/system-packages.sh --arm           install only the emulator and the cross compiler for aarch64
set -euo pipefail

wanted="redis-server:redis-server redis-cli:redis-tools redis-benchmark:redis-tools gcc:gcc curl:curl protoc:protobuf-compiler node:nodejs"
sources=""
if [ "${1:-}" = --bench ]; then
  wanted="$wanted etcd:etcd-server go:golang-go"
  sources="golang-etcd-server-dev"
fi
if [ "${1:-}" = --grpc ]; then wanted="$wanted go:golang-go grpc_python_plugin:protobuf-compiler-grpc"; fi

missing=""
if [ "${1:-}" = --arm ]; then
  wanted="aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu"
  [ -e /usr/aarch64-linux-gnu/include/stdio.h ] || missing=" libc6-dev-arm64-cross"
fi
if [ "${1:-}" = --frameworks ]; then
  # Debian 12's package "cargo" is too old for the crates.
  wanted="$wanted prometheus-redis-exporter:prometheus-redis-exporter cargo:cargo-web go:golang-go"
  [ -d /usr/share/gocode/src/gopkg.in/redis.v5 ] || missing="$missing golang-gopkg-redis.v5-dev"
  [ -d /usr/share/nodejs/redis ] || missing="$missing node-redis"
  [ -e /usr/include/hiredis/hiredis.h ] || missing="$missing libhiredis-dev"
  ruby -e 'require "redis"' 2>/dev/null || missing="$missing ruby ruby-redis"
  ruby -e 'require "sidekiq"' 2>/dev/null || missing="$missing ruby-sidekiq"
  php --ri redis >/dev/null 2>&1 || missing="$missing php-cli php-redis"
fi
for pair in $wanted; do
  command -v "${pair%%:*}" >/dev/null || missing="$missing ${pair#*:}"
done
for package in $sources; do
  [ -d /usr/share/gocode/src/go.etcd.io/etcd/clientv3 ] || missing="$missing $package"
done
[ -n "${1:-}" ] || [ -e /usr/share/i18n/locales/tr_TR ] || missing="$missing locales"
[ -e /usr/include/stdio.h ] || missing="$missing libc6-dev"

# Debian ships its Python's headers, which C extensions need, in a separate package. Other Pythons include them.
headers=$("${PYTHON:-python3}" -c 'import sysconfig; print(sysconfig.get_path("include"))')
case "$headers" in
  /usr/include/python3.*) [ -e "$headers/Python.h" ] || missing="$missing $(basename "$headers")-dev" ;;
esac

# Install this small browser only if apt knows it and is allowed to install. Without a browser, its test is skipped.
browser=""
if [ -z "${1:-}" ]; then
  browser=chromium-headless-shell
  for name in "$browser" chromium chromium-browser google-chrome; do
    if command -v "$name" >/dev/null; then browser=""; fi
  done
fi
browser_is_known() {
  [ -n "$browser" ] && { [ "$(id -u)" = 0 ] || sudo -n true 2>/dev/null; } && apt-cache show "$browser" >/dev/null 2>&1
}
[ -n "$missing" ] || browser_is_known || exit 0

if ! command -v apt-get >/dev/null; then
  echo "Please install these Debian packages, or what they are called on this system:$missing" >&2
  exit 1
fi
sudo=""
if [ "$(id -u)" != 0 ]; then
  command -v sudo >/dev/null || { echo "Please install as root: apt-get install$missing" >&2; exit 1; }
  sudo=sudo
fi

# Debian starts a service when it installs it, but the tests start their own servers on their own ports. A temporary
# policy-rc.d is Debian's documented way to prevent that.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  trap '$sudo rm -f "$policy"' EXIT
  printf '#!/bin/sh\nexit 101\n' | $sudo tee "$policy" >/dev/null
  $sudo chmod +x "$policy"
fi
$sudo env DEBIAN_FRONTEND=noninteractive apt-get update -qq
if browser_is_known; then missing="$missing $browser"; fi
echo "installing:$missing"
# shellcheck disable=SC2086 # a list of words
$sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
  -o DPkg::Lock::Timeout=300 $missing >/dev/null
