#!/bin/sh
# Writes the client password and the peer secret to the volume that all nodes read. A value from the environment
# replaces the stored one. Without one, the stored value is kept, or a random one is generated.
set -eu
umask 077
cd /etc/raftkv

keep() { # file, value
  if [ -n "$2" ]; then
    printf '%s' "$2" >"$1.new"
  elif [ -s "$1" ]; then
    return
  else
    head -c 24 /dev/urandom | od -An -v -tx1 | tr -d ' \n' >"$1.new"
  fi
  mv "$1.new" "$1" # atomic, because nodes may be reading
}

keep password "${RAFTKV_REQUIREPASS:-}"
keep peer-secret "${RAFTKV_PEER_SECRET:-}"
