# Three nodes on one machine, secured; for compose 1.29 and 2. See docs/operating/deploying.md.
#
#     docker compose build
#     docker compose run --rm secrets                    once: certificates and tokens
#     docker compose up --detach
#     docker compose run --rm raftq cluster status
#     docker compose --profile example up --detach       a worker and a producer, too
#     docker compose --profile monitoring up --detach    Prometheus with rules and alerts, too
#     docker compose --profile groups up --detach        a second Raft group, too

x-image: &image
  image: ${RAFTQ_IMAGE:-raftq:latest}
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      BASE: ${RAFTQ_BASE:-python:3.11-slim-bookworm}
      PIP_NO_INDEX: ${PIP_NO_INDEX:-}
      PIP_FIND_LINKS: ${PIP_FIND_LINKS:-}
  init: true
  read_only: true
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  logging:
    driver: json-file
    options:
      max-size: 10m
      max-file: "3"

x-node: &node
  <<: *image
  tmpfs:
    - /tmp
  restart: unless-stopped
  # Longer than RAFTQ_DRAIN_TIMEOUT_MS (10 s): a node that is told to stop hands over first.
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "raftq", "node", "ready"]
    interval: 2s
    timeout: 5s
    retries: 3
    start_period: 30s

x-node-settings: &node-settings
  RAFTQ_CLUSTER: n1=n1:7621,n2=n2:7621,n3=n3:7621
  # 0.0.0.0 is every address, of IPv4 and IPv6.
  RAFTQ_NATIVE: 0.0.0.0:7601
  RAFTQ_HTTP: 0.0.0.0:7611
  RAFTQ_PEER: 0.0.0.0:7621
  RAFTQ_PEER_TLS_CA: /run/secrets/ca.crt
  RAFTQ_PEER_TLS_CERT: /run/secrets/node.crt
  RAFTQ_PEER_TLS_KEY: /run/secrets/node.key
  RAFTQ_CLIENT_TLS_CERT: /run/secrets/node.crt
  RAFTQ_CLIENT_TLS_KEY: /run/secrets/node.key
  RAFTQ_TOKENS_FILE: /run/secrets/tokens
  # For the health check, which speaks TLS like every client.
  RAFTQ_TLS_CA: /run/secrets/ca.crt

# What every client gets: where the nodes are, and whom to trust. Its token comes on top.
x-client-settings: &client-settings
  RAFTQ_ADDRESSES: n1:7601,n2:7601,n3:7601
  RAFTQ_TLS_CA: /run/secrets/ca.crt
  RAFTQ_TOKEN_FILE: /run/secrets/token

x-client: &client
  <<: *image
  # The image declares a volume at this place, which a client has no use for.
  tmpfs:
    - /tmp
    - /var/lib/raftq
  # The image's own check asks a node, which these are not.
  healthcheck:
    disable: true

x-example: &example
  <<: *client
  profiles:
    - example
  volumes:
    - ../docs/examples/checksums.py:/examples/checksums.py:ro
  secrets:
    - source: ca
      target: ca.crt
    - source: example-token
      target: token
  depends_on:
    n1:
      condition: service_healthy
    n2:
      condition: service_healthy
    n3:
      condition: service_healthy

services:
  n1:
    <<: *node
    environment:
      <<: *node-settings
      RAFTQ_NODE_ID: n1
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n1
      # What clients in this network are told. Clients outside use the published ports.
      RAFTQ_ADVERTISE_NATIVE: n1:7601
      RAFTQ_ADVERTISE_HTTP: n1:7611
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:7601:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:7611:7611"
    volumes:
      - n1:/var/lib/raftq
      - started:/var/lib/raftq-started
    secrets:
      - source: ca
        target: ca.crt
      - source: n1-certificate
        target: node.crt
      - source: n1-key
        target: node.key
      - source: tokens
        target: tokens

  n2:
    <<: *node
    environment:
      <<: *node-settings
      RAFTQ_NODE_ID: n2
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n2
      RAFTQ_ADVERTISE_NATIVE: n2:7601
      RAFTQ_ADVERTISE_HTTP: n2:7611
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:7602:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:7612:7611"
    volumes:
      - n2:/var/lib/raftq
      - started:/var/lib/raftq-started
    secrets:
      - source: ca
        target: ca.crt
      - source: n2-certificate
        target: node.crt
      - source: n2-key
        target: node.key
      - source: tokens
        target: tokens

  n3:
    <<: *node
    environment:
      <<: *node-settings
      RAFTQ_NODE_ID: n3
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n3
      RAFTQ_ADVERTISE_NATIVE: n3:7601
      RAFTQ_ADVERTISE_HTTP: n3:7611
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:7603:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:7613:7611"
    volumes:
      - n3:/var/lib/raftq
      - started:/var/lib/raftq-started
    secrets:
      - source: ca
        target: ca.crt
      - source: n3-certificate
        target: node.crt
      - source: n3-key
        target: node.key
      - source: tokens
        target: tokens

  # A second Raft group. It publishes no ports, because clients use the names that it advertises.
  g1-n1:
    <<: *node
    profiles:
      - groups
    environment:
      <<: *node-settings
      RAFTQ_CLUSTER: &group-1 g1-n1=g1-n1:7621,g1-n2=g1-n2:7621,g1-n3=g1-n3:7621
      RAFTQ_NODE_ID: g1-n1
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/g1-n1
      RAFTQ_ADVERTISE_NATIVE: g1-n1:7601
      RAFTQ_ADVERTISE_HTTP: g1-n1:7611
    volumes:
      - g1-n1:/var/lib/raftq
      - started:/var/lib/raftq-started
    secrets:
      - source: ca
        target: ca.crt
      - source: g1-n1-certificate
        target: node.crt
      - source: g1-n1-key
        target: node.key
      - source: tokens
        target: tokens

  g1-n2:
    <<: *node
    profiles:
      - groups
    environment:
      <<: *node-settings
      RAFTQ_CLUSTER: *group-1
      RAFTQ_NODE_ID: g1-n2
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/g1-n2
      RAFTQ_ADVERTISE_NATIVE: g1-n2:7601
      RAFTQ_ADVERTISE_HTTP: g1-n2:7611
    volumes:
      - g1-n2:/var/lib/raftq
      - started:/var/lib/raftq-started
    secrets:
      - source: ca
        target: ca.crt
      - source: g1-n2-certificate
        target: node.crt
      - source: g1-n2-key
        target: node.key
      - source: tokens
        target: tokens

  g1-n3:
    <<: *node
    profiles:
      - groups
    environment:
      <<: *node-settings
      RAFTQ_CLUSTER: *group-1
      RAFTQ_NODE_ID: g1-n3
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/g1-n3
      RAFTQ_ADVERTISE_NATIVE: g1-n3:7601
      RAFTQ_ADVERTISE_HTTP: g1-n3:7611
    volumes:
      - g1-n3:/var/lib/raftq
      - started:/var/lib/raftq-started
    secrets:
      - source: ca
        target: ca.crt
      - source: g1-n3-certificate
        target: node.crt
      - source: g1-n3-key
        target: node.key
      - source: tokens
        target: tokens

  # The command is idempotent, but it also reopens a group that is draining.
  add-group:
    <<: *client
    profiles:
      - groups
    command: ["raftq", "group", "add", "g1-n1:7601,g1-n2:7601,g1-n3:7601"]
    restart: on-failure:5
    environment:
      <<: *client-settings
    secrets:
      - source: ca
        target: ca.crt
      - source: operator-token
        target: token
    depends_on:
      n1:
        condition: service_healthy
      n2:
        condition: service_healthy
      n3:
        condition: service_healthy
      g1-n1:
        condition: service_healthy
      g1-n2:
        condition: service_healthy
      g1-n3:
        condition: service_healthy

  # The command line, for people: docker compose run --rm raftq queue mail
  raftq:
    <<: *client
    profiles:
      - tools
    entrypoint: ["raftq"]
    environment:
      <<: *client-settings
    secrets:
      - source: ca
        target: ca.crt
      - source: operator-token
        target: token

  # Root only to write into a folder of the host's root; it has no network and no capability.
  secrets:
    <<: *client
    profiles:
      - tools
    user: "0:0"
    network_mode: none
    command: ["sh", "/make-secrets.sh", "/secrets"]
    volumes:
      - ./make-secrets.sh:/make-secrets.sh:ro
      - ./secrets:/secrets

  worker:
    <<: *example
    command: ["python3", "/examples/checksums.py", "worker"]
    restart: unless-stopped
    # Longer than the worker's own ten seconds for what it runs when it is told to stop.
    stop_grace_period: 30s
    environment:
      <<: *client-settings

  producer:
    <<: *example
    command: ["python3", "/examples/checksums.py", "producer"]
    environment:
      <<: *client-settings
      TASKS: ${TASKS:-1000}
      PACE_MS: ${PACE_MS:-5}

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    profiles:
      - monitoring
    restart: unless-stopped
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:9090:9090"
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    secrets:
      - source: ca
        target: ca.crt
      - source: prometheus-token
        target: token

secrets:
  ca:
    file: ./secrets/ca.crt
  n1-certificate:
    file: ./secrets/n1.crt
  n1-key:
    file: ./secrets/n1.key
  n2-certificate:
    file: ./secrets/n2.crt
  n2-key:
    file: ./secrets/n2.key
  n3-certificate:
    file: ./secrets/n3.crt
  n3-key:
    file: ./secrets/n3.key
  g1-n1-certificate:
    file: ./secrets/g1-n1.crt
  g1-n1-key:
    file: ./secrets/g1-n1.key
  g1-n2-certificate:
    file: ./secrets/g1-n2.crt
  g1-n2-key:
    file: ./secrets/g1-n2.key
  g1-n3-certificate:
    file: ./secrets/g1-n3.crt
  g1-n3-key:
    file: ./secrets/g1-n3.key
  tokens:
    file: ./secrets/tokens
  operator-token:
    file: ./secrets/operator.token
  example-token:
    file: ./secrets/example.token
  prometheus-token:
    file: ./secrets/prometheus.token

volumes:
  n1:
  n2:
  n3:
  g1-n1:
  g1-n2:
  g1-n3:
  prometheus:
  # Who has started once: such a node does not begin again with an empty volume.
  started:
