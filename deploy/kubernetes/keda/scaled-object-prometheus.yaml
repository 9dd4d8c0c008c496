# An alternative to scaled-object.yaml, for a Prometheus that scrapes every node. Add
# `params: {queue: [mail]}` to the scrape job, so that the series exists while the queue is unused.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: mail-worker
spec:
  scaleTargetRef:
    name: mail-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 10
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        query: sum(max by (group) (raftq_queue_demand{queue="mail"}))
        threshold: "16"  # The number of tasks that one pod runs at a time.
        # Only the leader reports the series. Its absence during an election must not count as 0.
        ignoreNullValues: "false"
