# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# Only the nodes of this group can reach the peer port, which also requires mutual TLS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftq
  labels:
    app.kubernetes.io/name: raftq
    app.kubernetes.io/part-of: raftq
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: raftq
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: raftq
      ports:
        - port: 7621
    - ports:
        - port: 7601
        - port: 7611
