{{- if .Values.networkPolicy.enabled }}
{{- range $group := include "raftq.groups" . | fromJsonArray }}
---
# Only the nodes of this group can reach the peer port, which also requires mutual TLS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $group.name }}
  labels:
    {{- include "raftq.labels" (list $ $group.name) | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ $group.name }}
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: {{ $group.name }}
      ports:
        - port: 7621
    - ports:
        - port: 7601
        - port: 7611
      {{- with $.Values.networkPolicy.clients }}
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: {{ include "raftq.name" $ }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
