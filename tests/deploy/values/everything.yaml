image: {repository: registry.example.org/raftq, tag: "1.2", pullSecrets: [registry]}
replicas: 5
storage: {size: 100Gi, className: fast}
settings: {history_days: 30, snapshot_entries: 2000000, drain_timeout_ms: 60000, metrics_open: false}
zones: {spread: required, names: [a, b, c]}
nodeSelector: {pool: queue}
tolerations: [{key: dedicated, operator: Exists}]
priorityClassName: critical
podAnnotations: {team: platform}
podLabels: {team: platform}
extraGroups: [1, 3]
retiredGroups: [2]
tls: {days: 90, extraHosts: [queue.example.org]}
tokens:
  shop: {role: produce, queues: ["mail.*"]}
networkPolicy:
  clients: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: keda}}}]
monitoring: {enabled: true, labels: {release: prometheus}}
backup: {enabled: true, className: cheap}
workers:
  mail: {image: "shop:1.0", app: "mail:app", queues: [mail, mail.bulk], processes: 2, keda: {enabled: true}}
  images:
    image: "shop:1.0"
    app: "images:app"
    keda: {enabled: true, prometheusAddress: "http://prometheus.monitoring.svc:9090"}
  reports:
    image: "shop:1.0"
    app: "reports:app"
    replicas: 0
    readOnlyRootFilesystem: false
    serviceAccountName: reports
    env: [{name: MODE, value: production}]
    envFrom: [{secretRef: {name: database}}]
    resources: {limits: {memory: 1Gi}}
    volumes: [{name: cache, emptyDir: {}}]
    volumeMounts: [{name: cache, mountPath: /cache}]
