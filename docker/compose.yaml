# A three-node cluster on a single Docker host: see docs/operations/docker.md.
#
#   docker compose -f docker/compose.yaml up
#
# Redis applications then connect to localhost:10379, and the web console is at http://localhost:9479/console.
# The variables, listed in docker.md, come from the environment or from a .env file in this directory.
x-node: &node
  image: ${IMAGE:-raftkv}
  pull_policy: never  # built locally by the secrets service
  depends_on:
    secrets: {condition: service_completed_successfully}
  restart: unless-stopped
  stop_grace_period: 1m  # time to transfer leadership and flush to disk; Docker's default of 10 seconds may be too short
  init: true  # so that a signal stops the container even before Python has installed its handlers
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-settings: &settings
  RAFTKV_PEERS: n1=n1:17379,n2=n2:17379,n3=n3:17379
  RAFTKV_PEER_LISTEN: 0.0.0.0:17379
  RAFTKV_PROXY_LISTEN: 0.0.0.0:10379
  RAFTKV_BOOTSTRAP: all  # nodes that lost their volumes must not found an empty cluster
  RAFTKV_CLUSTER_ID:  # needed only for a restored cluster
  RAFTKV_MAXMEMORY:
  RAFTKV_MAXMEMORY_POLICY:  # tier keeps cold values on the data volume
  RAFTKV_REQUIREPASS_FILE: /etc/raftkv/password
  RAFTKV_PEER_SECRET_FILE: /etc/raftkv/peer-secret
  RAFTKV_API_LISTEN: 0.0.0.0:9379  # for the console; published on loopback only, whatever BIND says
  RAFTKV_CONSOLE: ${RAFTKV_CONSOLE:-yes}

services:
  # Runs once before the nodes: stores the given secrets and generates any that are missing.
  secrets:
    image: ${IMAGE:-raftkv}
    pull_policy: never
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args: [BASE, PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_TRUSTED_HOST, PIP_CERT]
    environment: [RAFTKV_REQUIREPASS, RAFTKV_PEER_SECRET]
    entrypoint: [sh, /opt/raftkv/image/secrets.sh]
    healthcheck: {disable: true}
    tmpfs: [/var/lib/raftkv]  # otherwise each start would leave an anonymous volume behind
    volumes: [secrets:/etc/raftkv]

  n1:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n1
      RAFTKV_ZONE: ${N1_ZONE:-}
      RAFTKV_LEADER_PRIORITY: ${N1_PRIORITY:-0}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${N1_PORT:-7379}
    ports:
      - ${BIND:-127.0.0.1}:${N1_PORT:-7379}:7379
      - ${BIND:-127.0.0.1}:${N1_PROXY_PORT:-10379}:10379
      - 127.0.0.1:${N1_HTTP_PORT:-8379}:8379
      - 127.0.0.1:${N1_CONSOLE_PORT:-9479}:9379
    volumes: [n1:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  n2:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n2
      RAFTKV_ZONE: ${N2_ZONE:-}
      RAFTKV_LEADER_PRIORITY: ${N2_PRIORITY:-0}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${N2_PORT:-7380}
    ports:
      - ${BIND:-127.0.0.1}:${N2_PORT:-7380}:7379
      - ${BIND:-127.0.0.1}:${N2_PROXY_PORT:-10380}:10379
      - 127.0.0.1:${N2_HTTP_PORT:-8380}:8379
      - 127.0.0.1:${N2_CONSOLE_PORT:-9480}:9379
    volumes: [n2:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  n3:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n3
      RAFTKV_ZONE: ${N3_ZONE:-}
      RAFTKV_LEADER_PRIORITY: ${N3_PRIORITY:-0}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${N3_PORT:-7381}
    ports:
      - ${BIND:-127.0.0.1}:${N3_PORT:-7381}:7379
      - ${BIND:-127.0.0.1}:${N3_PROXY_PORT:-10381}:10379
      - 127.0.0.1:${N3_HTTP_PORT:-8381}:8379
      - 127.0.0.1:${N3_CONSOLE_PORT:-9481}:9379
    volumes: [n3:/var/lib/raftkv, secrets:/etc/raftkv:ro]

volumes:
  secrets:
  n1:
  n2:
  n3:
