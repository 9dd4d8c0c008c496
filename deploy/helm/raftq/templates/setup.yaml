{{/* The Secrets that `python -m raftq.kubernetes setup` maintains, as JSON. */}}
{{- define "raftq.plan" -}}
{{- $name := include "raftq.name" . -}}
{{- $groups := list -}}
{{- if not .Values.tls.certManager.enabled -}}
  {{- range $group := include "raftq.groups" . | fromJsonArray -}}
    {{- $nodes := dict -}}
    {{- range $group.nodes -}}
      {{- $_ := set $nodes . (include "raftq.hosts" (list $ $group . "$(NAMESPACE)") | fromJsonArray) -}}
    {{- end -}}
    {{- $groups = append $groups (dict "secret" (printf "%s-credentials" $group.name) "nodes" $nodes) -}}
  {{- end -}}
{{- end -}}
{{- $tokens := list (dict "secret" (printf "%s-operator" $name) "role" "admin") -}}
{{- if .Values.monitoring.enabled -}}
  {{- $tokens = append $tokens (dict "secret" (printf "%s-metrics" $name) "role" "view") -}}
{{- end -}}
{{- range $key, $worker := include "raftq.workers" . | fromJson -}}
  {{- $tokens = append $tokens (dict "secret" (printf "%s-worker" $key) "role" "work") -}}
  {{- if and $worker.keda.enabled (not $worker.keda.prometheusAddress) -}}
    {{- $scaler := dict "secret" (printf "%s-scaler" $key) "role" "view" "queues" $worker.queues "needsKeyPair" true -}}
    {{- $tokens = append $tokens $scaler -}}
  {{- end -}}
{{- end -}}
{{- range $key, $token := .Values.tokens -}}
  {{- $tokens = append $tokens (merge (dict "secret" $key) $token) -}}
{{- end -}}
{{- $plan := dict "name" $name "caSecret" (printf "%s-ca" $name) "tokensSecret" (printf "%s-tokens" $name) -}}
{{- merge $plan (dict "days" .Values.tls.days "groups" $groups "tokens" $tokens) | toPrettyJson -}}
{{- end }}

{{- define "raftq.setupRules" -}}
{{- $plan := include "raftq.plan" . | fromJson }}
{{- $secrets := list $plan.caSecret $plan.tokensSecret }}
{{- range concat $plan.groups $plan.tokens }}
  {{- if has .secret $secrets }}
    {{- fail (printf "the Secret %s would have two uses; rename the entry in tokens or workers" .secret) }}
  {{- end }}
  {{- $secrets = append $secrets .secret }}
{{- end -}}
# Kubernetes cannot restrict this verb to certain names.
- apiGroups: [""]
  resources: ["secrets"]
  verbs: ["create"]
- apiGroups: [""]
  resources: ["secrets"]
  verbs: ["get", "patch"]
  resourceNames:
    {{- toYaml $secrets | nindent 4 }}
{{- end }}

{{- define "raftq.setupJob" -}}
{{- $name := include "raftq.name" . -}}
backoffLimit: 10
template:
  metadata:
    labels:
      {{- include "raftq.labels" (list . (printf "%s-setup" $name)) | nindent 6 }}
  spec:
    restartPolicy: Never
    serviceAccountName: {{ $name }}-setup
    {{- include "raftq.pod" . | nindent 4 }}
    containers:
      - name: setup
        {{- include "raftq.container" (list . .Values.jobs.resources) | nindent 8 }}
        env:
          {{- include "raftq.namespaceVariable" . | nindent 10 }}
        args:
          - python
          - -m
          - raftq.kubernetes
          - setup
          - |
            {{- include "raftq.plan" . | nindent 12 }}
    {{- if .Values.tls.certManager.enabled }}
          - --ca=/run/raftq/ca.crt
        volumeMounts:
          - name: ca
            mountPath: /run/raftq
            readOnly: true
    volumes:
      - name: ca
        secret:
          secretName: {{ $name }}-0-tls
          items:
            - {key: ca.crt, path: ca.crt}
    {{- end }}
{{- end }}

{{- $name := printf "%s-setup" (include "raftq.name" .) }}
---
{{ include "raftq.account" (list . $name (include "raftq.setupRules" .)) }}
---
# This Job creates the certificates and tokens that are missing. Pods wait for its Secrets.
{{ include "raftq.job" (list . $name (include "raftq.setupJob" .) .Release.Revision) }}
---
# The same program runs daily, to renew certificates.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" (list . $name) | nindent 4 }}
spec:
  schedule: "23 3 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      {{- include "raftq.setupJob" . | nindent 6 }}
