# One node and a worker, without TLS, reachable only from this machine.
# See docs/operations/docker.md.
name: boomerang

x-defaults: &defaults
  # The images are built locally. An image with the same name in a registry is not ours.
  pull_policy: never
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: {driver: local}

x-init: &init
  <<: *defaults
  image: boomerang
  entrypoint: [sh, /compose-init.sh]
  healthcheck: {disable: true}

services:
  # Generates the administrator's password, then exits.
  init:
    <<: *init
    build: {context: .., dockerfile: deploy/docker/Dockerfile, target: server}
    command: [standalone]
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    volumes:
      - ./docker/compose-init.sh:/compose-init.sh:ro
      - node-secrets:/secrets/node
      - worker-secrets:/secrets/worker
      - backups:/var/backups/boomerang

  boomerang:
    <<: *defaults
    image: boomerang
    restart: unless-stopped
    read_only: true
    stop_grace_period: 70s
    depends_on:
      init: {condition: service_completed_successfully}
    environment:
      BOOMERANG_CONFIG: /etc/boomerang/boomerang.toml
      BOOMERANG_INSECURE_PLAINTEXT: "true"
      BOOMERANG_BACKUP_TO: /var/backups/boomerang
      # Callbacks may reach public addresses, and port 9980 in Docker's default address ranges.
      BOOMERANG_CALLBACK_ALLOW: ${BOOMERANG_CALLBACK_ALLOW:-172.16.0.0/12:9980,192.168.0.0/16:9980}
      # Logs `docker compose exec boomerang boomtool` in as the administrator.
      BOOMERANG_PROFILES: /etc/boomerang/profiles.toml
    extra_hosts: ["host.docker.internal:host-gateway"]
    ports: ["127.0.0.1:9973:9973", "127.0.0.1:9974:9974"]
    volumes:
      - data:/var/lib/boomerang
      - node-secrets:/etc/boomerang:ro
      - backups:/var/backups/boomerang

  # Creates the worker's API key, then exits.
  worker-key:
    <<: *init
    command: [worker-key]
    depends_on:
      boomerang: {condition: service_healthy}
    environment:
      BOOMERANG_ADDR: boomerang:9973
      BOOMERANG_PROFILES: /etc/boomerang/profiles.toml
    volumes:
      - ./docker/compose-init.sh:/compose-init.sh:ro
      - node-secrets:/etc/boomerang:ro
      - worker-secrets:/secrets/worker

  # Jobs run arbitrary commands in this container, and can read everything that it mounts.
  worker:
    <<: *defaults
    image: boomerang-worker
    build: {context: .., dockerfile: deploy/docker/Dockerfile, target: worker}
    restart: unless-stopped
    stop_grace_period: 40s
    depends_on:
      worker-key: {condition: service_completed_successfully}
    environment:
      BOOMERANG_WORKER_CONFIG: /etc/boomerang/worker.toml
      BOOMERANG_WORKER_SERVER: boomerang:9973
      BOOMERANG_WORKER_ALLOW_SHELL: "true"
    volumes:
      - worker-secrets:/etc/boomerang:ro

volumes:
  data:
  backups:
  node-secrets:
  worker-secrets:
