{{/* The `job` label of the nodes' metrics, which separates several installations in one Prometheus. */}}
{{- define "raftq.prometheusJob" -}}
{{ .Release.Namespace }}/{{ include "raftq.name" . }}
{{- end }}

{{- if .Values.monitoring.enabled }}
{{- $name := include "raftq.name" . }}
{{- $job := include "raftq.prometheusJob" . }}
{{- $queues := list }}
{{- range include "raftq.workers" . | fromJson }}{{ $queues = concat $queues .queues | uniq }}{{ end }}
{{- range $group := include "raftq.groups" . | fromJsonArray }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $group.name }}
  labels:
    {{- merge (dict) $.Values.monitoring.labels (include "raftq.labels" (list $ $group.name) | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $group.name }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: http
      scheme: https
      interval: {{ $.Values.monitoring.interval }}
      {{- with $queues }}
      params:
        queue: {{ toJson . }}
      {{- end }}
      authorization:
        credentials: {name: {{ $name }}-metrics, key: token}
      tlsConfig:
        ca:
          secret: {name: {{ $name }}-metrics, key: ca.crt}
        # Prometheus connects to the pod's IP address. This name is in every node's certificate.
        serverName: localhost
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- if ne $group.number "0" }}
        - {action: replace, targetLabel: group, replacement: {{ quote $group.number }}}
        {{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
{{- $alerts := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $alerts.groups }}
  {{- range .rules }}
    {{- /* Restrict every selector to this installation. */}}
    {{- $expr := regexReplaceAll "\\b(raftq_\\w+)\\{" .expr "${1}{job=\"raftq\"," }}
    {{- $expr = regexReplaceAll "\\b(raftq_\\w+|up)([^\\w{]|$)" $expr "${1}{job=\"raftq\"}${2}" }}
    {{- $_ := set . "expr" (replace "job=\"raftq\"" (printf "job=%q" $job) $expr) }}
  {{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- merge (dict) .Values.monitoring.labels (include "raftq.labels" (list . $name) | fromYaml) | toYaml | nindent 4 }}
spec:
  {{- toYaml $alerts | nindent 2 }}
{{- end }}
{{- end }}
