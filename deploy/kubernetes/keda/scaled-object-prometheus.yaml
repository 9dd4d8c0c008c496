# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# KEDA scales the workers on the demand of their queues: the tasks that are ready or running.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: mail-worker
  labels:
    app.kubernetes.io/name: mail-worker
    app.kubernetes.io/part-of: raftq
spec:
  scaleTargetRef:
    name: mail-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 10
  triggers:
    # The scrape must name the queue in its `params`, so that the series exists while the queue is unused.
    - type: prometheus
      metadata:
        serverAddress: "http://prometheus.monitoring.svc:9090"
        query: sum(max by (group) (raftq_queue_demand{queue="mail"}))
        threshold: "16"  # The number of tasks that one pod runs at a time.
        # Only the leader reports the series. Its absence during an election must not count as 0.
        ignoreNullValues: "false"
