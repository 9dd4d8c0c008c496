# Scales the workers on the demand of their queue, which any node reports over HTTP.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: mail-scaler
spec:
  secretTargetRef:
    - parameter: token
      name: mail-scaler
      key: token
    - parameter: ca
      name: mail-scaler
      key: ca.crt
---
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
    - type: metrics-api
      metadata:
        url: https://raftq.NAMESPACE.svc:7611/v1/queues/mail
        valueLocation: demand
        targetValue: "16"  # The number of tasks that one pod runs at a time.
        authMode: bearer
      authenticationRef:
        name: mail-scaler
