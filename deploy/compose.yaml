# Three nodes on one machine, secured; for Compose 1.29 and newer. The commands work here and in the
# repository's root. See docs/getting-started/docker-compose.md.
#
#     docker compose up --detach                         builds, creates the secrets and starts
#     docker compose run --rm raftq cluster status
#     docker compose --profile example up --detach       a worker and a producer, too
#     docker compose --profile monitoring up --detach    Prometheus with rules and alerts, too
#     docker compose --profile groups up --detach        a second Raft group, too
#     docker compose --profile backups up --detach       scheduled backups, too

x-image: &image
  image: ${RAFTQ_IMAGE:-raftq:latest}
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

# Each service mounts a directory with copies of only its own secrets. These mounts are not `ro`,
# because Docker could then not add an override's mounts below /run/secrets.
x-after-secrets: &after-secrets
  copy-secrets:
    condition: service_healthy

# An outdated copy may contain a revoked token, so a node neither starts nor is healthy with one.
# $0 is the guarded command. Further arguments, as from `docker compose run`, replace it.
x-check-secrets: &check-secrets |
  [ $$# = 0 ] || exec "$$@"
  [ -z "$$(find /run/secrets -type d -name secrets -empty -o -name .checked -mmin +1)" ] && exec $$0
  echo "the secrets are missing or outdated; run: docker compose up --detach copy-secrets" >&2
  exit 1

x-node: &node
  <<: *image
  entrypoint: ["sh", "-c", *check-secrets, "raftqd"]
  depends_on: *after-secrets
  tmpfs:
    - /tmp
  restart: unless-stopped
  # Longer than RAFTQ_DRAIN_TIMEOUT_MS (10 s): a node that is told to stop hands over first.
  stop_grace_period: 30s
  # 0 is no limit. See docs/operating/sizing.md.
  mem_limit: ${RAFTQ_MEMORY_LIMIT:-0}
  healthcheck:
    test: ["CMD", "sh", "-c", *check-secrets, "raftq node ready"]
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

# These services are root so that they can change the owner of files, and they have no network.
x-setup: &setup
  <<: *client
  user: "0:0"
  cap_add:
    - CHOWN
    - DAC_OVERRIDE
    - FOWNER
  network_mode: none

x-example: &example
  <<: *client
  profiles:
    - example
  volumes:
    - ../docs/examples/checksums.py:/examples/checksums.py:ro
    - ${RAFTQ_SECRETS:-./secrets}/.copies/example:/run/secrets
  depends_on: &after-nodes
    n1:
      condition: service_healthy
    n2:
      condition: service_healthy
    n3:
      condition: service_healthy

services:
  # This runs before the other services, and creates the certificates and tokens that are missing.
  secrets:
    <<: *setup
    # Only one service builds the image, because parallel builds of one tag can fail.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      args:
        BASE: ${RAFTQ_BASE:-python:3.15-slim-bookworm}
        PIP_NO_INDEX: ${PIP_NO_INDEX:-}
        PIP_FIND_LINKS: ${PIP_FIND_LINKS:-}
    command: ["sh", "/make-secrets.sh", "/secrets"]
    environment:
      RAFTQ_PUBLISH: ${RAFTQ_PUBLISH:-127.0.0.1}
      RAFTQ_PORT_PREFIX: ${RAFTQ_PORT_PREFIX:-7}
      SECRETS_OWNER_LIKE: /make-secrets.sh
    volumes:
      - ./make-secrets.sh:/make-secrets.sh:ro
      - ${RAFTQ_SECRETS:-./secrets}:/secrets

  # This passes every change of the secrets, such as a revoked token, to the running services.
  copy-secrets:
    <<: *setup
    command: ["sh", "/copy-secrets.sh", "/secrets", "/tmp/ready"]
    restart: unless-stopped
    depends_on:
      secrets:
        condition: service_completed_successfully
    healthcheck:
      test: ["CMD", "test", "-e", "/tmp/ready"]
      interval: 2s
      start_period: 30s
    volumes:
      - ./copy-secrets.sh:/copy-secrets.sh:ro
      - ${RAFTQ_SECRETS:-./secrets}:/secrets

  n1:
    <<: *node
    environment:
      <<: *node-settings
      RAFTQ_NODE_ID: n1
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n1
      # The address_map in secrets/host.url translates these for clients on the host.
      RAFTQ_ADVERTISE_NATIVE: n1:7601
      RAFTQ_ADVERTISE_HTTP: n1:7611
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}601:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}611:7611"
    volumes:
      - n1:/var/lib/raftq
      - started:/var/lib/raftq-started
      - ${RAFTQ_SECRETS:-./secrets}/.copies/n1:/run/secrets

  n2:
    <<: *node
    environment:
      <<: *node-settings
      RAFTQ_NODE_ID: n2
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n2
      RAFTQ_ADVERTISE_NATIVE: n2:7601
      RAFTQ_ADVERTISE_HTTP: n2:7611
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}602:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}612:7611"
    volumes:
      - n2:/var/lib/raftq
      - started:/var/lib/raftq-started
      - ${RAFTQ_SECRETS:-./secrets}/.copies/n2:/run/secrets

  n3:
    <<: *node
    environment:
      <<: *node-settings
      RAFTQ_NODE_ID: n3
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n3
      RAFTQ_ADVERTISE_NATIVE: n3:7601
      RAFTQ_ADVERTISE_HTTP: n3:7611
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}603:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}613:7611"
    volumes:
      - n3:/var/lib/raftq
      - started:/var/lib/raftq-started
      - ${RAFTQ_SECRETS:-./secrets}/.copies/n3:/run/secrets

  # A second Raft group, whose published ports are 100 higher.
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
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}701:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}711:7611"
    volumes:
      - g1-n1:/var/lib/raftq
      - started:/var/lib/raftq-started
      - ${RAFTQ_SECRETS:-./secrets}/.copies/g1-n1:/run/secrets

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
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}702:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}712:7611"
    volumes:
      - g1-n2:/var/lib/raftq
      - started:/var/lib/raftq-started
      - ${RAFTQ_SECRETS:-./secrets}/.copies/g1-n2:/run/secrets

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
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}703:7601"
      - "${RAFTQ_PUBLISH:-127.0.0.1}:${RAFTQ_PORT_PREFIX:-7}713:7611"
    volumes:
      - g1-n3:/var/lib/raftq
      - started:/var/lib/raftq-started
      - ${RAFTQ_SECRETS:-./secrets}/.copies/g1-n3:/run/secrets

  # The command is idempotent, but it also reopens a group that is draining.
  add-group:
    <<: *client
    profiles:
      - groups
    command: ["raftq", "group", "add", "g1-n1:7601,g1-n2:7601,g1-n3:7601"]
    restart: on-failure:5
    environment: *client-settings
    volumes:
      - ${RAFTQ_SECRETS:-./secrets}/.copies/operator:/run/secrets
    depends_on:
      <<: *after-nodes
      g1-n1:
        condition: service_healthy
      g1-n2:
        condition: service_healthy
      g1-n3:
        condition: service_healthy

  # The command line, for people: docker compose run --rm raftq queue show mail
  raftq:
    <<: *client
    profiles:
      - tools
    entrypoint: ["raftq"]
    depends_on: *after-secrets
    environment: *client-settings
    volumes:
      - ${RAFTQ_SECRETS:-./secrets}/.copies/operator:/run/secrets

  # Backups are in a directory of the host, so that `docker compose down --volumes` keeps them.
  scheduled-backups:
    <<: *client
    profiles:
      - backups
    command: >-
      raftq backup take /backups --history --free-percent 15
      --every ${RAFTQ_BACKUP_EVERY:-1h} --keep ${RAFTQ_BACKUP_KEEP:-48}
    restart: unless-stopped
    environment: *client-settings
    volumes:
      - ${RAFTQ_BACKUPS:-./backups}:/backups
      - ${RAFTQ_SECRETS:-./secrets}/.copies/operator:/run/secrets
    depends_on:
      <<: *after-nodes
      backup-directory:
        condition: service_completed_successfully

  backup-directory:
    <<: *setup
    profiles:
      - backups
    command: ["chown", "10001:10001", "/backups"]
    depends_on: *after-secrets
    volumes:
      - ${RAFTQ_BACKUPS:-./backups}:/backups

  # docker compose run --rm restore-backup NAME/raftq.backup
  restore-backup:
    <<: *setup
    profiles:
      - tools
    working_dir: /backups
    entrypoint:
      - sh
      - -ec
      - |
        for node in $$NODES; do
          cluster=$${cluster:+$$cluster,}$$node=$$node:7621
          set -- "$$@" --node "$$node=/data/$$node/node"
        done
        raftq restore --cluster "$$cluster" "$$@"
        cd /data && chown -hR 10001:10001 $$NODES
      - restore-backup
    environment:
      NODES: n1 n2 n3
    depends_on: *after-secrets
    volumes:
      - ${RAFTQ_BACKUPS:-./backups}:/backups:ro
      - n1:/data/n1
      - n2:/data/n2
      - n3:/data/n3
      - g1-n1:/data/g1-n1
      - g1-n2:/data/g1-n2
      - g1-n3:/data/g1-n3

  worker:
    <<: *example
    command: ["python3", "/examples/checksums.py", "worker"]
    restart: unless-stopped
    # Longer than the worker's own ten seconds for what it runs when it is told to stop.
    stop_grace_period: 30s
    environment: *client-settings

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
    depends_on: *after-secrets
    restart: unless-stopped
    ports:
      - "${RAFTQ_PUBLISH:-127.0.0.1}:9090:9090"
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
      - ${RAFTQ_SECRETS:-./secrets}/.copies/prometheus:/run/secrets

# These are for services that you add, for example in compose.override.yaml.
secrets:
  ca:
    file: ${RAFTQ_SECRETS:-./secrets}/ca.crt
  tokens:
    file: ${RAFTQ_SECRETS:-./secrets}/tokens
  operator-token:
    file: ${RAFTQ_SECRETS:-./secrets}/operator.token
  example-token:
    file: ${RAFTQ_SECRETS:-./secrets}/example.token
  prometheus-token:
    file: ${RAFTQ_SECRETS:-./secrets}/prometheus.token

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
