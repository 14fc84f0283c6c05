# Three nodes with TLS and backups, etcd, two workers, Prometheus and Grafana, reachable only from
# this machine. See docs/operations/docker.md.
name: boomerang-cluster

x-defaults: &defaults
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: {driver: local}
  depends_on:
    init: {condition: service_completed_successfully}

x-server: &server
  <<: *defaults
  image: boomerang
  # The images are built locally. An image with the same name in a registry is not ours.
  pull_policy: never

x-init: &init
  <<: *server
  restart: "no"
  entrypoint: [sh, /compose-init.sh]
  healthcheck: {disable: true}

x-node: &node
  <<: *server
  read_only: true
  stop_grace_period: 70s
  depends_on:
    init: {condition: service_completed_successfully}
    etcd: {condition: service_started}
  extra_hosts: ["host.docker.internal:host-gateway"]

x-node-environment: &node-environment
  BOOMERANG_CONFIG: /etc/boomerang/boomerang.toml
  BOOMERANG_PEER_CA: /etc/boomerang/ca.pem
  BOOMERANG_ETCD: https://etcd:2379
  BOOMERANG_ETCD_CA: /etc/boomerang/etcd/ca.pem
  BOOMERANG_ETCD_CERT: /etc/boomerang/etcd/client.pem
  BOOMERANG_ETCD_KEY: /etc/boomerang/etcd/client.key
  BOOMERANG_BACKUP_TO: /var/backups/boomerang
  # Callbacks may reach public addresses, and port 9980 in Docker's default address ranges.
  BOOMERANG_CALLBACK_ALLOW: ${BOOMERANG_CALLBACK_ALLOW:-172.16.0.0/12:9980,192.168.0.0/16:9980}
  # Logs `docker compose exec node-1 boomtool` in as the administrator.
  BOOMERANG_PROFILES: /etc/boomerang/profiles.toml

services:
  # Generates passwords and certificates, then exits.
  init:
    <<: *init
    build: {context: .., dockerfile: deploy/docker/Dockerfile, target: server}
    command: [cluster, node-1, node-2, node-3]
    depends_on: {}
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    volumes:
      - ./docker/compose-init.sh:/compose-init.sh:ro
      - ca-secrets:/secrets/ca
      - node-secrets:/secrets/node
      - etcd-secrets:/secrets/etcd
      - worker-secrets:/secrets/worker
      - prometheus-secrets:/secrets/prometheus
      - grafana-secrets:/secrets/grafana
      - backups:/var/backups/boomerang

  # One member is enough here, because the cluster keeps serving while etcd is down. Jobs can reach
  # its port, so it requires a client certificate.
  etcd:
    <<: *defaults
    # The test suite runs with etcd 3.4.23. Version 3.6.5 has passed separate failure tests.
    image: registry.k8s.io/etcd:3.6.5-0
    # Root owns the volumes.
    user: "0:0"
    entrypoint: [etcd]
    command:
      - --data-dir=/var/lib/etcd/data
      - --listen-client-urls=https://0.0.0.0:2379
      - --advertise-client-urls=https://etcd:2379
      - --listen-peer-urls=http://127.0.0.1:2380
      - --cert-file=/etc/etcd/etcd.pem
      - --key-file=/etc/etcd/etcd.key
      - --trusted-ca-file=/etc/etcd/ca.pem
      - --client-cert-auth
      - --auto-compaction-retention=1h
    volumes:
      - etcd-data:/var/lib/etcd
      - etcd-secrets:/etc/etcd:ro

  node-1:
    <<: *node
    environment:
      <<: *node-environment
      BOOMERANG_NODE_ID: "1"
      BOOMERANG_ADVERTISE_HOST: node-1
      BOOMERANG_TLS_CERT: /etc/boomerang/node-1.pem
      BOOMERANG_TLS_KEY: /etc/boomerang/node-1.key
      BOOMERANG_PEER_CERT: /etc/boomerang/node-1.pem
      BOOMERANG_PEER_KEY: /etc/boomerang/node-1.key
    ports: ["127.0.0.1:9973:9973", "127.0.0.1:9974:9974"]
    volumes:
      - node-1-data:/var/lib/boomerang
      - node-secrets:/etc/boomerang:ro
      - backups:/var/backups/boomerang

  node-2:
    <<: *node
    environment:
      <<: *node-environment
      BOOMERANG_NODE_ID: "2"
      BOOMERANG_ADVERTISE_HOST: node-2
      BOOMERANG_TLS_CERT: /etc/boomerang/node-2.pem
      BOOMERANG_TLS_KEY: /etc/boomerang/node-2.key
      BOOMERANG_PEER_CERT: /etc/boomerang/node-2.pem
      BOOMERANG_PEER_KEY: /etc/boomerang/node-2.key
    ports: ["127.0.0.1:9963:9973", "127.0.0.1:9964:9974"]
    volumes:
      - node-2-data:/var/lib/boomerang
      - node-secrets:/etc/boomerang:ro
      - backups:/var/backups/boomerang

  node-3:
    <<: *node
    environment:
      <<: *node-environment
      BOOMERANG_NODE_ID: "3"
      BOOMERANG_ADVERTISE_HOST: node-3
      BOOMERANG_TLS_CERT: /etc/boomerang/node-3.pem
      BOOMERANG_TLS_KEY: /etc/boomerang/node-3.key
      BOOMERANG_PEER_CERT: /etc/boomerang/node-3.pem
      BOOMERANG_PEER_KEY: /etc/boomerang/node-3.key
    ports: ["127.0.0.1:9953:9973", "127.0.0.1:9954:9974"]
    volumes:
      - node-3-data:/var/lib/boomerang
      - node-secrets:/etc/boomerang:ro
      - backups:/var/backups/boomerang

  # Creates the workers' API key, then exits.
  worker-key:
    <<: *init
    command: [worker-key]
    depends_on:
      node-1: {condition: service_healthy}
      node-2: {condition: service_healthy}
      node-3: {condition: service_healthy}
    environment:
      BOOMERANG_PROFILES: /etc/boomerang/profiles.toml
    volumes:
      - ./docker/compose-init.sh:/compose-init.sh:ro
      - node-secrets:/etc/boomerang:ro
      - worker-secrets:/secrets/worker

  # Jobs run arbitrary commands in these containers, and can read everything that they mount.
  worker:
    <<: *defaults
    image: boomerang-worker
    pull_policy: never
    build: {context: .., dockerfile: deploy/docker/Dockerfile, target: worker}
    deploy: {replicas: 2}
    stop_grace_period: 40s
    depends_on:
      worker-key: {condition: service_completed_successfully}
    environment:
      BOOMERANG_WORKER_CONFIG: /etc/boomerang/worker.toml
      BOOMERANG_WORKER_SERVER: node-1:9973,node-2:9973,node-3:9973
      BOOMERANG_WORKER_CA: /etc/boomerang/ca.pem
      BOOMERANG_WORKER_ALLOW_SHELL: "true"
    volumes:
      - worker-secrets:/etc/boomerang:ro

  # Creates the API key with which Prometheus sees namespace and queue names, then exits.
  prometheus-key:
    <<: *init
    command: [prometheus-key]
    depends_on:
      worker-key: {condition: service_completed_successfully}
    environment:
      BOOMERANG_PROFILES: /etc/boomerang/profiles.toml
    volumes:
      - ./docker/compose-init.sh:/compose-init.sh:ro
      - node-secrets:/etc/boomerang:ro
      - prometheus-secrets:/secrets/prometheus

  prometheus:
    <<: *defaults
    image: docker.io/prom/prometheus:v3.5.0
    depends_on:
      prometheus-key: {condition: service_completed_successfully}
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus-secrets:/etc/boomerang:ro
      - prometheus-data:/prometheus

  grafana:
    <<: *defaults
    image: docker.io/grafana/grafana:12.1.1
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /etc/boomerang/admin-password
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ./grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana-secrets:/etc/boomerang:ro
      - grafana-data:/var/lib/grafana

volumes:
  node-1-data:
  node-2-data:
  node-3-data:
  backups:
  etcd-data:
  prometheus-data:
  grafana-data:
  ca-secrets:
  node-secrets:
  etcd-secrets:
  worker-secrets:
  prometheus-secrets:
  grafana-secrets:
