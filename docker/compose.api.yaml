# Publishes the HTTP API of each node of compose.yaml on BIND, with the same password: see docs/guides/http-api.md.
#
#   docker compose -f docker/compose.yaml -f docker/compose.api.yaml up
x-api: &api
  RAFTKV_API_LISTEN: 0.0.0.0:9379
  RAFTKV_API_HOSTS: n1,n2,n3,${RAFTKV_API_HOSTS:-}
  RAFTKV_API_ORIGINS:
  RAFTKV_CONSOLE: ${RAFTKV_CONSOLE:-no}  # it shares the listener, and BIND may be a public address

services:
  n1:
    environment: *api
    ports: ["${BIND:-127.0.0.1}:${N1_API_PORT:-9379}:9379"]
  n2:
    environment: *api
    ports: ["${BIND:-127.0.0.1}:${N2_API_PORT:-9380}:9379"]
  n3:
    environment: *api
    ports: ["${BIND:-127.0.0.1}:${N3_API_PORT:-9381}:9379"]
