#!/bin/sh
# Runs the test of compose.chaos.yaml, copies its report to ./runs, and removes the containers and their volumes.
# Exit code 0: valid; 1: invalid; 2: no verdict; 3: unknown. Compose alone also exits with 1 for its own errors.
program=docker-compose
if docker compose version >/dev/null 2>&1; then program="docker compose"; fi

# The project has its own name, because the default one may hold the volumes of compose.yaml.
compose() { $program -p "${CHAOS_PROJECT:-raftkv-chaos}" -f "$(dirname "$0")/compose.chaos.yaml" "$@"; }

no_verdict() {
  echo "no verdict: $1" >&2
  exit 2
}

container=""
clean_up() {
  if [ -z "$container" ] || docker cp "$container:/var/lib/raftkv/runs" .; then
    compose down --volumes --timeout 0
  else
    echo "no report was copied, so the containers and volumes are kept" >&2
    compose stop
  fi
}
trap clean_up EXIT
trap 'no_verdict interrupted' HUP INT TERM

compose up -d && container=$(compose ps -aq chaos) || no_verdict "Compose could not start the containers"
docker logs --follow "$container"
code=$(docker wait "$container") || no_verdict "Docker did not report the end of the test"
case $code in
  0 | 1 | 2 | 3) exit "$code" ;;
  *) no_verdict "the test ended with code $code" ;;
esac
