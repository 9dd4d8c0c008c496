{{- define "raftq.name" -}}
{{- $default := ternary .Release.Name (printf "%s-raftq" .Release.Name) (contains "raftq" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end }}

{{- define "raftq.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* A JSON list with the number, the name and the nodes of each Raft group, starting with the home group. */}}
{{- define "raftq.groups" -}}
{{- $groups := list -}}
{{- range $number := prepend .Values.extraGroups 0 -}}
  {{- $name := include "raftq.name" $ -}}
  {{- if int $number }}{{ $name = printf "%s-g%d" $name (int $number) }}{{ end -}}
  {{- $nodes := list -}}
  {{- range until (int $.Values.replicas) }}{{ $nodes = append $nodes (printf "%s-%d" $name .) }}{{ end -}}
  {{- $groups = append $groups (dict "number" (toString (int $number)) "name" $name "nodes" $nodes) -}}
{{- end -}}
{{- toJson $groups -}}
{{- end }}

{{/* A JSON object with each worker's values, merged with the defaults. */}}
{{- define "raftq.workers" -}}
{{- $workers := dict -}}
{{- range $name, $values := .Values.workers -}}
  {{- $worker := mergeOverwrite (deepCopy $.Values.workerDefaults) $values -}}
  {{- $_ := set $worker "queues" ($worker.queues | default (list $name)) -}}
  {{- $_ := set $workers $name $worker -}}
{{- end -}}
{{- toJson $workers -}}
{{- end }}

{{/* A JSON list with the host names of a node. Takes the root, the group, the node and the namespace. */}}
{{- define "raftq.hosts" -}}
{{- $root := index . 0 }}{{ $group := index . 1 }}{{ $node := index . 2 }}{{ $namespace := index . 3 -}}
{{- $own := printf "%s.%s-nodes" $node $group.name -}}
{{- $hosts := list (printf "%s.%s.svc" $own $namespace) $own -}}
{{- if eq $group.number "0" -}}
  {{- $hosts = concat $hosts (list $group.name (printf "%s.%s.svc" $group.name $namespace)) $root.Values.tls.extraHosts -}}
{{- end -}}
{{- toJson $hosts -}}
{{- end }}

{{/*
Takes the root and the value of the name label. Selectors use only that label, because they are
immutable and the manifests of earlier releases had no other.
*/}}
{{- define "raftq.labels" -}}
app.kubernetes.io/name: {{ index . 1 }}
app.kubernetes.io/part-of: {{ include "raftq.name" (index . 0) }}
{{- end }}

{{/*
The settings that Pod Security `restricted` requires of a pod. Takes the root and a worker's own user id.
`helm upgrade --reuse-values` omits the values that an older chart lacked, so templates repeat their defaults.
*/}}
{{- define "raftq.podSecurity" -}}
{{- $values := (index . 0).Values }}{{ $own := index . 1 -}}
securityContext:
  runAsNonRoot: true
  {{- range $key := list "runAsUser" "runAsGroup" "fsGroup" }}
  {{- $id := 10001 }}
  {{- if $own }}{{ $id = $own }}
  {{- else if hasKey $values "podSecurityContext" }}{{ $id = index $values.podSecurityContext $key }}
  {{- end }}
  {{- if not (kindIs "invalid" $id) }}
  {{ $key }}: {{ int $id }}
  {{- end }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{/* The same for a container. Takes whether its root file system is read-only. */}}
{{- define "raftq.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: {{ . }}
  capabilities:
    drop: ["ALL"]
{{- end }}

{{- define "raftq.pullSecrets" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes values that have nodeSelector and tolerations. */}}
{{- define "raftq.placement" -}}
{{- with .nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* What all pods with raftq's image have in common. */}}
{{- define "raftq.pod" -}}
{{- include "raftq.podSecurity" (list . nil) }}
{{- include "raftq.pullSecrets" . }}
{{- include "raftq.placement" .Values }}
{{- end }}

{{/* What all containers with raftq's image have in common. Takes the root and the resources. */}}
{{- define "raftq.container" -}}
image: {{ include "raftq.image" (index . 0) }}
imagePullPolicy: {{ (index . 0).Values.image.pullPolicy }}
{{ include "raftq.containerSecurity" true }}
{{- with index . 1 }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "raftq.namespaceVariable" -}}
- name: NAMESPACE
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
{{- end }}

{{/* The variables of a client whose Secret is mounted at /run/raftq. */}}
{{- define "raftq.clientVariables" -}}
{{ include "raftq.namespaceVariable" . }}
- name: RAFTQ_ADDRESSES
  value: {{ include "raftq.name" . }}.$(NAMESPACE).svc:7601
- name: RAFTQ_TLS_CA
  value: /run/raftq/ca.crt
- name: RAFTQ_TOKEN_FILE
  value: /run/raftq/token
{{- end }}

{{/*
A Job. Takes the root, the name, the spec, and a value whose change runs the Job again. A Job is
immutable, so its name ends with a hash, and an upgrade replaces it. It is not a hook, because
hooks run only before or after the wait for the nodes, and not at all with `kubectl apply`.
*/}}
{{- define "raftq.job" -}}
{{- $root := index . 0 }}{{ $name := index . 1 }}{{ $spec := index . 2 -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 54 $name }}-{{ printf "%s%v" $spec (index . 3) | sha256sum | trunc 8 }}
  labels:
    {{- include "raftq.labels" (list $root $name) | nindent 4 }}
spec:
  {{- with $root.Values.jobs.ttlSeconds }}
  ttlSecondsAfterFinished: {{ int . }}
  {{- end }}
  {{- $spec | nindent 2 }}
{{- end }}

{{/* A ServiceAccount with a Role. Takes the root, the name and the rules. */}}
{{- define "raftq.account" -}}
{{- $name := index . 1 }}{{ $labels := include "raftq.labels" (list (index . 0) $name) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  {{- index . 2 | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
{{- end }}
