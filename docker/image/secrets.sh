#!/bin/sh
# Writes the client password and the peer secret to the volume that all nodes read. NAME is password or peer-secret.
#
#   secrets.sh               A value from the environment replaces the stored one. Without one, the stored value is
#                            kept, or a random one is generated.
#   secrets.sh rotate NAME   Stores a new value, from the environment or random. The old one stays valid.
#   secrets.sh finish NAME   Revokes the old value.
set -eu
umask 077
cd "${SECRETS_DIR:-/etc/raftkv}"

fail() {
  echo "secrets: $1" >&2
  exit 2
}

store() { # file, value (random if empty)
  printf '%s' "${2:-$(head -c 24 /dev/urandom | od -An -v -tx1 | tr -d ' \n')}" >"$1.new"
  mv "$1.new" "$1" # atomic, because nodes may be reading
}

keep() { # file, value
  if [ -n "$2" ] || [ ! -s "$1" ]; then
    store "$1" "$2"
  fi
}

if [ $# = 0 ]; then
  keep password "${RAFTKV_REQUIREPASS:-}"
  keep peer-secret "${RAFTKV_PEER_SECRET:-}"
  exit
fi

case "$# $*" in
  "2 rotate password" | "2 finish password") variable=RAFTKV_REQUIREPASS given=${RAFTKV_REQUIREPASS:-} ;;
  "2 rotate peer-secret" | "2 finish peer-secret") variable=RAFTKV_PEER_SECRET given=${RAFTKV_PEER_SECRET:-} ;;
  *) fail "expected rotate or finish, followed by password or peer-secret" ;;
esac

if [ "$1" = finish ]; then
  rm -f "$2.extra"
  exit
fi
[ -s "$2" ] || fail "there is no $2 yet; start the cluster first"
[ ! -e "$2.extra" ] || fail "a rotation is in progress; run 'finish $2' first"
[ "$given" != "$(cat "$2")" ] || fail "$variable holds the current value; set it to the new one, or unset it for a random one"
store "$2.extra" "$(cat "$2")"
store "$2" "$given"
