# An application in production on one host. Copy this file next to the application's Dockerfile, and
# name your App in the service `worker`. See docs/operating/one-host.md.

x-logging: &logging
  driver: json-file
  options:
    max-size: 10m
    max-file: "3"

x-raftq: &raftq
  image: ${RAFTQ_IMAGE:-raftq:latest}
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: *logging

# The image's data volume and health check are meant for a node.
x-not-a-node: &not-a-node
  tmpfs: [/tmp, /var/lib/raftq]
  healthcheck:
    disable: true

services:
  # A service that enqueues tasks needs the same `environment` and `volumes`.
  worker:
    build: .
    command: raftq worker shop:app --drain 30s
    environment:
      RAFTQ_ADDRESSES: /etc/raftq/app/compose.url
    volumes:
      - /etc/raftq/app:/etc/raftq/app:ro
    init: true
    restart: unless-stopped
    # The worker needs up to --drain plus 20 seconds.
    stop_grace_period: 60s
    logging: *logging

  # The node, which also serves the dashboard. The files compose.url refer to this service's name.
  raftqd:
    <<: *raftq
    environment:
      RAFTQ_CONFIG: /etc/raftq/node/node.toml
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/node
      # Docker would restart a corrupt node, and would never retry a start that a full disk prevents.
      RAFTQ_WAIT_AFTER: full-disk,storage-error
      # The health check uses TLS, like every client.
      RAFTQ_TLS_CA: /etc/raftq/node/ca.crt
    ports:
      - "${RAFTQ_PUBLISH:-}:7601:7601"
      - "${RAFTQ_PUBLISH:-}:7611:7611"
      - "${RAFTQ_PUBLISH:-}:7621:7621"
    volumes:
      - raftq-data:/var/lib/raftq
      - raftq-started:/var/lib/raftq-started
      - /etc/raftq/node:/etc/raftq/node:ro
      - /var/backups/raftq:/var/backups/raftq:ro
    tmpfs: [/tmp]
    restart: unless-stopped
    stop_grace_period: 30s
    # Set it in .env; 0 is no limit. See docs/operating/sizing.md.
    mem_limit: ${RAFTQ_MEMORY_LIMIT:-0}

  # The backups are not in a volume, which `docker compose down --volumes` would delete.
  raftq-backup:
    <<: [*raftq, *not-a-node]
    command: raftq backup take /var/backups/raftq --keep 48 --free-percent 15 --every 1h --history
    environment:
      RAFTQ_ADDRESSES: /etc/raftq/admin/compose.url
    volumes:
      - /etc/raftq/admin:/etc/raftq/admin:ro
      - /var/backups/raftq:/var/backups/raftq
    restart: unless-stopped
    depends_on:
      raftq-backup-directory:
        condition: service_completed_successfully

  # Docker creates a missing directory for root, and the backups are written by the image's user.
  raftq-backup-directory:
    <<: [*raftq, *not-a-node]
    command: install --directory --owner=10001 --mode=0700 /var/backups/raftq
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    volumes:
      - /var/backups/raftq:/var/backups/raftq

  # The command line: docker compose run --rm raftq doctor
  raftq:
    <<: [*raftq, *not-a-node]
    profiles: [tools]
    entrypoint: [raftq]
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    environment:
      RAFTQ_ADDRESSES: /etc/raftq/admin/compose.url
      RAFTQ_COMPOSE: "true"
    # Keys and backups must not get into the application's image, nor keys among the hourly backups.
    working_dir: /root/raftq-files
    volumes:
      - /etc/raftq:/etc/raftq
      - /root/raftq-files:/root/raftq-files
      - /var/backups/raftq:/var/backups/raftq

  # The commands that import the App: docker compose run --rm --build raftq-app replay shop:app
  raftq-app:
    extends:
      service: worker
    profiles: [tools]
    entrypoint: [raftq]
    command: [--help]
    user: "0:0"
    restart: "no"
    environment:
      RAFTQ_ADDRESSES: /etc/raftq/admin/compose.url
    volumes:
      - /etc/raftq/admin:/etc/raftq/admin:ro
      - /root/raftq-files:/root/raftq-files

volumes:
  raftq-data:
  # While this records an earlier start, the node does not start with an empty data volume.
  raftq-started:
