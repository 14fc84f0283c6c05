# docs/operations/kubernetes.md explains how to install and operate this chart.

# Number of nodes: 1, or 3 or more. Drain a node before you lower this.
replicas: 3

image:
  repository: registry.boomerang.invalid/owner/boomerang
  tag: "" # default: the chart's appVersion
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The server's --cluster. Default: NAMESPACE.NAME, so that releases can share an etcd.
clusterName: ""
# The DNS suffix of the Kubernetes cluster.
clusterDomain: cluster.local
logFormat: json

# Server settings, named like the flags of 'boomerang serve'. They are stored in a ConfigMap, so
# pass secrets in `env` instead. Callbacks to pods and Services are blocked until you list their
# addresses and ports, for example:
#   callback-allow: 10.96.12.7:8080
# This applies to Boomerang's namespace 'default'. For others, use 'boomtool namespace allow'.
config: {}
# Added to the server's container as they are. Use `env` for the OTEL_* variables.
env: []
volumes: []
volumeMounts: []

# Kubernetes does not allow changes to these after the installation.
storage:
  size: 20Gi
  className: "" # default: the cluster's default class

# A node sizes its budgets and caches from the memory limit.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []

# What to do if pods cannot be spread evenly: DoNotSchedule or ScheduleAnyway. For zones,
# DoNotSchedule requires the label topology.kubernetes.io/zone on the Kubernetes nodes.
spread:
  hosts: DoNotSchedule
  zones: ScheduleAnyway

# How long a terminating pod keeps serving, so that the Service can drop it first. Raise it if a load
# balancer takes longer to notice.
stopDelaySeconds: 5
# How much longer it keeps serving while a shard would lose its quorum without it.
stopWaitSeconds: 300

service:
  type: ClusterIP
  annotations: {}
# Addresses or networks of the load balancers and ingress pods that report the caller's address.
# See docs/operations/proxies.md. Do not list the whole pod network.
trustedProxies: []

# Only the servers use this account. Annotate it to grant a cloud role for backups.
serviceAccount:
  annotations: {}

# Each `existingSecret` replaces a Secret that the chart would otherwise generate.
credentials:
  existingSecret: "" # keys: admin-password, secrets-key
tls:
  existingSecret: "" # keys: tls.crt, tls.key, ca.crt
  # More DNS names for the generated certificate, such as that of a load balancer.
  extraHosts: []
peerTls:
  existingSecret: "" # keys: tls.crt, tls.key, ca.crt
# Client and node certificates that are no longer accepted, in PEM. A change restarts no pod.
revokedCerts: ""

# The bundled three-member etcd, which is installed unless externalEtcd.endpoints is set.
etcd:
  image:
    # The test suite runs with etcd 3.4.23. Version 3.6.5 has passed separate failure tests.
    repository: registry.k8s.io/etcd
    tag: 3.6.5-0
  existingSecret: "" # keys: tls.crt, tls.key, ca.crt
  storage:
    size: 2Gi
    className: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
  podAnnotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

externalEtcd:
  endpoints: [] # such as https://etcd-1.internal:2379
  caSecret: "" # key: ca.crt. Default: the system's trust store
  clientSecret: "" # keys: tls.crt, tls.key
  userSecret: "" # keys: username, password

backup:
  to: "" # s3://BUCKET/PREFIX enables scheduled backups
  interval: 6h
  keep: 28
  encryptTo: [] # age public keys
  # A Secret whose keys are AWS_* variables, such as AWS_ACCESS_KEY_ID and AWS_REGION.
  credentialsSecret: ""
  # A backup to restore if node 1 has no data yet. Requires `replicas: 1`.
  restoreFrom: ""
  # To restore an encrypted backup: a Secret with the key private-key. No server mounts it.
  privateKeySecret: ""

worker:
  enabled: false
  replicas: 2
  image:
    repository: registry.boomerang.invalid/owner/boomerang-worker
    tag: "" # default: the chart's appVersion
  existingSecret: "" # key: password
  # An existing namespace, other than the release's, in which jobs that name a container image run
  # as Kubernetes Jobs. The workers can read every Secret in it.
  jobNamespace: ""
  # Settings named like the flags of boomerang-worker. Set allow-command, allow-shell or, with
  # jobNamespace, allow-image.
  config:
    concurrency: 4
  # How long running jobs get to finish before a terminating worker requeues them.
  shutdownSeconds: 20
  env: []
  volumes: []
  volumeMounts: []
  # Commands run in the worker's container and share these.
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 512Mi}
  podAnnotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

# 'boomerang postgres relay' and 'export', from the server's image. Use `env` for further
# BOOMERANG_POSTGRES_* and PG* variables, and `volumes` for the database's CA.
postgres:
  relay:
    enabled: false
    replicas: 2
    existingSecret: "" # keys: url, api-key
    env: []
    volumes: []
    volumeMounts: []
    resources:
      requests: {cpu: 50m, memory: 64Mi}
      limits: {memory: 256Mi}
    podAnnotations: {}
    priorityClassName: ""
    nodeSelector: {}
    tolerations: []
  export:
    enabled: false
    replicas: 1
    existingSecret: "" # keys: url, api-key
    env: []
    volumes: []
    volumeMounts: []
    resources:
      requests: {cpu: 50m, memory: 64Mi}
      limits: {memory: 256Mi}
    podAnnotations: {}
    priorityClassName: ""
    nodeSelector: {}
    tolerations: []

# The first two need the Prometheus Operator. Set the labels that your Prometheus selects.
serviceMonitor:
  enabled: false
  # The alerts and dashboards need one job per cluster, with "boomerang" in its name.
  job: boomerang
  # A Secret whose entry api-key belongs to a client with the role viewer@*. Without it, the metrics
  # have no namespace or queue names.
  keySecret: ""
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
# A ConfigMap for Grafana's dashboard sidecar.
dashboards:
  enabled: false
  labels:
    grafana_dashboard: "1"

networkPolicy:
  enabled: false
  # NetworkPolicy peers that may reach the client ports, besides this release's own pods. Include
  # Prometheus. The default is every pod in the namespace.
  clients:
    - podSelector: {}
