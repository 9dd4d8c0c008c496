{{- range $key, $worker := include "raftq.workers" . | fromJson }}
{{- if $worker.keda.enabled }}
{{- $slots := mul (int $worker.processes) (int $worker.concurrency) }}
{{- if not $worker.keda.prometheusAddress }}
---
# KEDA 2.18 and newer use `ca` only in the mode `tls`, which requires a client certificate. Nodes do
# not request that certificate; they authenticate KEDA by its token.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: {{ $key }}-scaler
  labels:
    {{- include "raftq.labels" (list $ (printf "%s-worker" $key)) | nindent 4 }}
spec:
  secretTargetRef:
    - {parameter: token, name: {{ $key }}-scaler, key: token}
    - {parameter: ca, name: {{ $key }}-scaler, key: ca.crt}
    - {parameter: cert, name: {{ $key }}-scaler, key: tls.crt}
    - {parameter: key, name: {{ $key }}-scaler, key: tls.key}
{{- end }}
---
# KEDA scales the workers on the demand of their queues: the tasks that are ready or running.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $key }}-worker
  labels:
    {{- include "raftq.labels" (list $ (printf "%s-worker" $key)) | nindent 4 }}
spec:
  scaleTargetRef:
    name: {{ $key }}-worker
  minReplicaCount: {{ int $worker.keda.minReplicas }}
  maxReplicaCount: {{ int $worker.keda.maxReplicas }}
  pollingInterval: {{ int $worker.keda.pollingSeconds }}
  triggers:
    {{- range $queue := $worker.queues }}
    {{- if $worker.keda.prometheusAddress }}
    {{- $job := $.Values.monitoring.enabled | ternary (printf "job=%q," (include "raftq.prometheusJob" $)) "" }}
    # The scrape must name the queue in its `params`, so that the series exists while the queue is unused.
    - type: prometheus
      metadata:
        serverAddress: {{ $worker.keda.prometheusAddress | quote }}
        query: sum(max by (group) (raftq_queue_demand{ {{- $job }}queue="{{ $queue }}"}))
        threshold: {{ quote $slots }}  # The number of tasks that one pod runs at a time.
        # Only the leader reports the series. Its absence during an election must not count as 0.
        ignoreNullValues: "false"
    {{- else }}
    - type: metrics-api
      metadata:
        url: https://{{ include "raftq.name" $ }}.{{ $.Release.Namespace }}.svc:7611/v1/queues/{{ $queue }}
        valueLocation: demand
        targetValue: {{ quote $slots }}  # The number of tasks that one pod runs at a time.
        authModes: bearer,tls
        # Older versions of KEDA read only this key, and use `ca` in every mode.
        authMode: bearer
      authenticationRef:
        name: {{ $key }}-scaler
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
