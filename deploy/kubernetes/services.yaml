# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# This Service gives each node a name, for the other nodes and for clients that connect to the leader.
apiVersion: v1
kind: Service
metadata:
  name: raftq-nodes
  labels:
    app.kubernetes.io/name: raftq
    app.kubernetes.io/part-of: raftq
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # A node is ready only when it has a quorum, so nodes must find each other before that.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftq
  ports:
    - name: native
      port: 7601
    - name: http
      port: 7611
    - name: peer
      port: 7621
---
# Clients connect to any ready node first, and discover the others from there.
apiVersion: v1
kind: Service
metadata:
  name: raftq
  labels:
    app.kubernetes.io/name: raftq
    app.kubernetes.io/part-of: raftq
spec:
  selector:
    app.kubernetes.io/name: raftq
  ports:
    - name: native
      port: 7601
    - name: http
      port: 7611
