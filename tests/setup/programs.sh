#!/usr/bin/env bash
# Installs programs for the tests from conda-forge into build/. Never fails: tests whose program is missing are skipped.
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
