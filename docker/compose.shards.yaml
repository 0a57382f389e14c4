# Turns the cluster of compose.yaml, new or with data, into shard 0 of three: see docs/operations/sharding.md.
#
#   docker compose -f docker/compose.yaml -f docker/compose.shards.yaml up
#
# Cluster clients connect to port 7379, and all others to the proxy port 10379.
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
  RAFTKV_PEER_LISTEN: 0.0.0.0:17379
  RAFTKV_BOOTSTRAP: all  # nodes that lost their volumes must not found an empty cluster
  RAFTKV_SHARD_ONLY: "yes"
  RAFTKV_REQUIREPASS_FILE: /etc/raftkv/password
  RAFTKV_PEER_SECRET_FILE: /etc/raftkv/peer-secret

services:
  # Adds the shards that are new, and exits when their slots have moved.
  shards:
    <<: *node
    depends_on:
      n1: {condition: service_started}
      s1-n1: {condition: service_started}
      s2-n1: {condition: service_started}
    restart: on-failure
    stop_grace_period: 10s
    entrypoint: [sh, -c, 'REDISCLI_AUTH=$$(cat /etc/raftkv/password) exec raftkv "$$@"', raftkv]
    command: [shards, add, "--timeout=120", "--address=n1:7379", "s1-n1:7379", "s2-n1:7379"]
    healthcheck: {disable: true}
    tmpfs: [/tmp, /var/lib/raftkv]
    volumes: [secrets:/etc/raftkv:ro]

  s1-n1:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: s1-n1
      RAFTKV_PEERS: &shard1 s1-n1=s1-n1:17379,s1-n2=s1-n2:17379,s1-n3=s1-n3:17379
      RAFTKV_CLUSTER_ID: ${S1_CLUSTER_ID:-}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${S1_N1_PORT:-7389}
    ports:
      - ${BIND:-127.0.0.1}:${S1_N1_PORT:-7389}:7379
      - 127.0.0.1:${S1_N1_HTTP_PORT:-8389}:8379
    volumes: [s1-n1:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  s1-n2:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: s1-n2
      RAFTKV_PEERS: *shard1
      RAFTKV_CLUSTER_ID: ${S1_CLUSTER_ID:-}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${S1_N2_PORT:-7390}
    ports:
      - ${BIND:-127.0.0.1}:${S1_N2_PORT:-7390}:7379
      - 127.0.0.1:${S1_N2_HTTP_PORT:-8390}:8379
    volumes: [s1-n2:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  s1-n3:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: s1-n3
      RAFTKV_PEERS: *shard1
      RAFTKV_CLUSTER_ID: ${S1_CLUSTER_ID:-}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${S1_N3_PORT:-7391}
    ports:
      - ${BIND:-127.0.0.1}:${S1_N3_PORT:-7391}:7379
      - 127.0.0.1:${S1_N3_HTTP_PORT:-8391}:8379
    volumes: [s1-n3:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  s2-n1:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: s2-n1
      RAFTKV_PEERS: &shard2 s2-n1=s2-n1:17379,s2-n2=s2-n2:17379,s2-n3=s2-n3:17379
      RAFTKV_CLUSTER_ID: ${S2_CLUSTER_ID:-}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${S2_N1_PORT:-7399}
    ports:
      - ${BIND:-127.0.0.1}:${S2_N1_PORT:-7399}:7379
      - 127.0.0.1:${S2_N1_HTTP_PORT:-8399}:8379
    volumes: [s2-n1:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  s2-n2:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: s2-n2
      RAFTKV_PEERS: *shard2
      RAFTKV_CLUSTER_ID: ${S2_CLUSTER_ID:-}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${S2_N2_PORT:-7400}
    ports:
      - ${BIND:-127.0.0.1}:${S2_N2_PORT:-7400}:7379
      - 127.0.0.1:${S2_N2_HTTP_PORT:-8400}:8379
    volumes: [s2-n2:/var/lib/raftkv, secrets:/etc/raftkv:ro]

  s2-n3:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: s2-n3
      RAFTKV_PEERS: *shard2
      RAFTKV_CLUSTER_ID: ${S2_CLUSTER_ID:-}
      RAFTKV_ADVERTISE: ${CLIENT_HOST:-127.0.0.1}:${S2_N3_PORT:-7401}
    ports:
      - ${BIND:-127.0.0.1}:${S2_N3_PORT:-7401}:7379
      - 127.0.0.1:${S2_N3_HTTP_PORT:-8401}:8379
    volumes: [s2-n3:/var/lib/raftkv, secrets:/etc/raftkv:ro]

volumes:
  s1-n1:
  s1-n2:
  s1-n3:
  s2-n1:
  s2-n2:
  s2-n3:
