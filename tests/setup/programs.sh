#!/usr/bin/env bash
# Installs programs for the tests into build/. Never fails: tests whose program is missing are skipped.
install() { # folder, package, program, what is not tested without it, a path that replaces it
  if [ -n "$5" ] || [ -x "build/$1/bin/$3" ]; then return; fi
  timeout 300 micromamba create -y -q -p "$PWD/build/$1" --override-channels -c conda-forge "$2" >/dev/null 2>&1 ||
    echo "micromamba is missing or could not install $2: $4 NOT TESTED" >&2
}
install helm kubernetes-helm helm "the chart is" "$(command -v helm)"
install redis8 redis-server=8.8 redis-server "agreement with newer Redis commands is" "${REDIS8_SERVER:-}"
install valkey valkey-server=9.1 valkey-server "agreement with Valkey is" "${VALKEY_SERVER:-}"
install seaweedfs seaweedfs weed "backups to S3 are" "$(command -v weed)"
install prometheus prometheus prometheus "firing alerts are" ""

# conda-forge's Prometheus lacks promtool. Debian's package is only unpacked, because installing it would add a service.
unpack_promtool() (
  mkdir -p build/promtool/bin && cd build/promtool || exit
  trap 'rm -f ./*.deb' EXIT
  timeout 300 apt-get download promtool || timeout 300 apt-get download prometheus || exit # one package before Debian 13
  dpkg-deb --fsys-tarfile ./*.deb | tar -x --strip-components 2 ./usr/bin/promtool
)
{ command -v promtool || [ -x build/promtool/bin/promtool ] || unpack_promtool; } >/dev/null 2>&1 ||
  echo "apt-get could not download promtool: the alert rules are NOT TESTED" >&2
