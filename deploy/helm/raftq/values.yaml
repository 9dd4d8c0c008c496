# The manual explains these values in docs/operating/kubernetes.md.

image:
  # Build deploy/Dockerfile, and push it to your registry.
  repository: raftq
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets for a private registry. Workers use them too.
  pullSecrets: []

# The prefix of all names. Defaults to the release's name, plus "-raftq" unless it contains that.
fullnameOverride: ""

# The number of nodes in each Raft group: 1, 3, 5 or 7. It cannot change after the installation.
replicas: 3

# The volume of each node. Kubernetes does not let an upgrade change these values.
storage:
  size: 20Gi
  # Choose a class with fast fsync. Defaults to the cluster's default class.
  className: ""

resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    memory: 4Gi

# Settings of raftqd, for example `history_days: 30`; see docs/reference/configuration.md.
settings: {}

# With "required", each node of a group needs its own machine. Use "preferred" only for tests.
antiAffinity: required
zones:
  # With "required", a node stays pending unless its group is spread evenly over the zones.
  spread: preferred
  # The zones in which nodes may run. Defaults to all.
  names: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# The ids of all pods. Set each to null if the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001

# How long a node whose pod is deleted keeps running while its group's quorum depends on it.
quorumWaitSeconds: 3600

# The numbers of the extra Raft groups, for example [1, 2]. Each is added when its nodes are ready.
extraGroups: []
# After `raftq group retire N`, move N from extraGroups to this list to remove its pods.
retiredGroups: []

tls:
  # The lifetime of the nodes' certificates. They are renewed after two thirds of it.
  days: 365
  # Further host names or IPv4 addresses for the home group's certificates, such as a load balancer's.
  extraHosts: []
  certManager:
    enabled: false
    # An issuer that provides ca.crt, for example {name: raftq, kind: ClusterIssuer}. Anybody who
    # may use it can act as a node. By default the chart creates an issuer with its own CA.
    issuerRef: {}

# API tokens for your programs. Each entry creates a Secret of that name with `token` and `ca.crt`.
#   shop: {role: produce, queues: ["mail.*"]}
tokens: {}

networkPolicy:
  enabled: true
  # The peers of a NetworkPolicy that may reach the client ports, besides the pods of this release.
  # By default anybody may. If you set it, include your programs, KEDA and Prometheus.
  clients: []

# These need the Prometheus Operator.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects ServiceMonitors and PrometheusRules.
  labels: {}
  interval: 15s
  alerts: true

backup:
  enabled: false
  schedule: "7 * * * *"
  # The number of complete backups to keep. Those of an earlier cluster are never deleted.
  keep: 48
  # Alert if no backup succeeds for this long. Defaults to 3h if the schedule runs in every hour,
  # and otherwise to 0, which disables the alert.
  alertAfter: ""
  # Include the history of tasks, unless settings.history_days is 0.
  history: true
  # The time limit for each group.
  timeout: 10m
  # The chart creates a volume, and keeps it when it is uninstalled, unless you name your own claim.
  existingClaim: ""
  size: 100Gi
  className: ""

# Each entry creates a Deployment NAME-worker. `image` and `app` are required.
#   mail: {image: "registry.example.org/shop:1.0", app: "mail:app", keda: {enabled: true}}
workers: {}

# Each entry of `workers` can override any of these.
workerDefaults:
  # Defaults to the queue that has the entry's name.
  queues: []
  processes: 1
  concurrency: 16
  # The time that running tasks have to finish when a pod stops. Then they are requeued.
  drainSeconds: 30
  # This is ignored with KEDA.
  replicas: 1
  extraArgs: []
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
  resources: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  serviceAccountName: ""
  # This replaces all three ids of podSecurityContext.
  # runAsUser: 1000
  readOnlyRootFilesystem: true
  # The probes, and the Job of keda.declare, need `python3` on the image's PATH.
  probes: true
  keda:
    enabled: false
    minReplicas: 0
    # If minReplicas is 0, a Job declares the App's schedules and subscriptions for each release.
    declare: true
    maxReplicas: 20
    pollingSeconds: 10
    # Read the demand from this Prometheus instead of from the nodes.
    prometheusAddress: ""

# The Jobs that create Secrets, add groups and take backups.
jobs:
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      memory: 1Gi
  # Delete finished Jobs after this time. Leave it at 0 with Argo CD, which would run them again.
  ttlSeconds: 0

# The numbers of the groups whose pods run without raftqd, so that you can restore their volumes.
# 0 is the home group.
maintenance: []
