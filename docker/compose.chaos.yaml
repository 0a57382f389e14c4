# Runs `raftkv chaos` against five nodes, with all peer and client connections going through toxiproxy. It writes a report,
# and the exit code is the verdict:
#
#   docker compose -f docker/compose.chaos.yaml up --exit-code-from chaos
#   docker/chaos.sh  # the same, but Compose's own errors exit with 2 instead of 1, which means INVALID
#
# Or leave the cluster running and test it from the host, which can also kill and pause containers:
#
#   raftkv chaos run --cluster compose --nemesis partition,kill,pause
#
# The web console at http://localhost:9401/console shows the test as it runs.
x-node: &node
  image: ${IMAGE:-raftkv}
  pull_policy: never  # built locally by the toxiproxy service
  depends_on: [toxiproxy]
  init: true

x-settings: &settings
  RAFTKV_PEERS: n1=n1:17379,n2=n2:17379,n3=n3:17379,n4=n4:17379,n5=n5:17379
  RAFTKV_PEER_LISTEN: 0.0.0.0:17379
  RAFTKV_BOOTSTRAP: all  # nodes that lost their volumes must not found an empty cluster
  RAFTKV_INSECURE: "yes"  # only these containers and the Docker host can reach the nodes
  RAFTKV_API_LISTEN: 0.0.0.0:9379
  RAFTKV_CONSOLE: "yes"
  RAFTKV_FAULTS: "yes"  # for the console's Faults view
  RAFTKV_EVENTUAL: "1"
  RAFTKV_LOGFILE: /var/lib/raftkv/node.log  # in the node's volume, where the chaos service can read it
  RAFTKV_LOGFILE_ROTATION: none

services:
  toxiproxy:
    image: ${IMAGE:-raftkv}
    pull_policy: never
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args: [BASE, PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_TRUSTED_HOST, PIP_CERT]
    command: [toxiproxy, --host, 0.0.0.0, --config, /opt/raftkv/image/proxies.json]
    healthcheck: {disable: true}
    init: true
    tmpfs: [/var/lib/raftkv]  # otherwise each start would leave an anonymous volume behind
    ports: ["127.0.0.1:${TOXIPROXY_PORT:-8474}:8474", "127.0.0.1:${CLIENT_PORTS:-7401-7405}:7401-7405"]

  chaos:
    <<: *node
    # The run waits for the nodes itself. If Compose gave up on one, it would exit with 1, which means an invalid history.
    depends_on: [n1, n2, n3, n4, n5]
    command: >-
      chaos run --workload ${WORKLOAD:-append} --nemesis ${NEMESIS:-partition,slow,lossy} --time ${TIME:-60}
      --wait ${WAIT:-600} --toxiproxy http://toxiproxy:8474 --node-log /nodes/{node}/node.log
      --cluster toxiproxy:7401,toxiproxy:7402,toxiproxy:7403,toxiproxy:7404,toxiproxy:7405
    healthcheck: {disable: true}
    volumes: [runs:/var/lib/raftkv, "n1:/nodes/n1:ro", "n2:/nodes/n2:ro", "n3:/nodes/n3:ro", "n4:/nodes/n4:ro", "n5:/nodes/n5:ro"]

  n1:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n1
      RAFTKV_PEER_ROUTES: n2=toxiproxy:17412,n3=toxiproxy:17413,n4=toxiproxy:17414,n5=toxiproxy:17415
    ports: ["127.0.0.1:${N1_CONSOLE_PORT:-9401}:9379"]
    volumes: [n1:/var/lib/raftkv]

  n2:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n2
      RAFTKV_PEER_ROUTES: n1=toxiproxy:17421,n3=toxiproxy:17423,n4=toxiproxy:17424,n5=toxiproxy:17425
    ports: ["127.0.0.1:${N2_CONSOLE_PORT:-9402}:9379"]
    volumes: [n2:/var/lib/raftkv]

  n3:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n3
      RAFTKV_PEER_ROUTES: n1=toxiproxy:17431,n2=toxiproxy:17432,n4=toxiproxy:17434,n5=toxiproxy:17435
    ports: ["127.0.0.1:${N3_CONSOLE_PORT:-9403}:9379"]
    volumes: [n3:/var/lib/raftkv]

  n4:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n4
      RAFTKV_PEER_ROUTES: n1=toxiproxy:17441,n2=toxiproxy:17442,n3=toxiproxy:17443,n5=toxiproxy:17445
    ports: ["127.0.0.1:${N4_CONSOLE_PORT:-9404}:9379"]
    volumes: [n4:/var/lib/raftkv]

  n5:
    <<: *node
    environment:
      <<: *settings
      RAFTKV_NODE_ID: n5
      RAFTKV_PEER_ROUTES: n1=toxiproxy:17451,n2=toxiproxy:17452,n3=toxiproxy:17453,n4=toxiproxy:17454
    ports: ["127.0.0.1:${N5_CONSOLE_PORT:-9405}:9379"]
    volumes: [n5:/var/lib/raftkv]

volumes:
  runs:
  n1:
  n2:
  n3:
  n4:
  n5:
