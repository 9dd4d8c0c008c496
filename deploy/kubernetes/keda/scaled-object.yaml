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
    - type: metrics-api
      metadata:
        url: https://raftq.NAMESPACE.svc:7611/v1/queues/mail
        valueLocation: demand
        targetValue: "16"  # The number of tasks that one pod runs at a time.
        authModes: bearer,tls
        # Older versions of KEDA read only this key, and use `ca` in every mode.
        authMode: bearer
      authenticationRef:
        name: mail-scaler
---
# KEDA 2.18 and newer use `ca` only in the mode `tls`, which requires a client certificate. Nodes do
# not request that certificate; they authenticate KEDA by its token.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: mail-scaler
  labels:
    app.kubernetes.io/name: mail-worker
    app.kubernetes.io/part-of: raftq
spec:
  secretTargetRef:
    - {parameter: token, name: mail-scaler, key: token}
    - {parameter: ca, name: mail-scaler, key: ca.crt}
    - {parameter: cert, name: mail-scaler, key: tls.crt}
    - {parameter: key, name: mail-scaler, key: tls.key}
