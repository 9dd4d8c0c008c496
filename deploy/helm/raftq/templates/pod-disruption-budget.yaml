{{- range $group := include "raftq.groups" . | fromJsonArray }}
---
# Draining machines evicts one node at a time, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $group.name }}
  labels:
    {{- include "raftq.labels" (list $ $group.name) | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $group.name }}
{{- end }}
