# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# Draining machines evicts one node at a time, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftq
  labels:
    app.kubernetes.io/name: raftq
    app.kubernetes.io/part-of: raftq
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftq
