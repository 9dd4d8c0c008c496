{{- define "raftq.backupClaim" -}}
{{ .Values.backup.existingClaim | default (printf "%s-backups" (include "raftq.name" .)) }}
{{- end }}

{{- define "raftq.backupJob" -}}
{{- $name := printf "%s-backup" (include "raftq.name" .) }}
{{- $hasHistory := ne (toString (dig "history_days" 7 .Values.settings)) "0" -}}
backoffLimit: 6
template:
  metadata:
    labels:
      {{- include "raftq.labels" (list . $name) | nindent 6 }}
  spec:
    restartPolicy: Never
    automountServiceAccountToken: false
    {{- include "raftq.pod" . | nindent 4 }}
    containers:
      - name: backup
        {{- include "raftq.container" (list . .Values.jobs.resources) | nindent 8 }}
        args:
          - raftq
          - backup
          - take
          - /backups
          - --keep={{ int .Values.backup.keep }}
          - --timeout={{ .Values.backup.timeout }}
          {{- $isHourly := regexMatch `^([0-9*/,-]+( \*){4}|@hourly)$` .Values.backup.schedule }}
          - --alert-after={{ dig "alertAfter" "" .Values.backup | toString | default (ternary "3h" "0" $isHourly) }}
          {{- if and .Values.backup.history $hasHistory }}
          - --history
          {{- end }}
        env:
          {{- include "raftq.clientVariables" . | nindent 10 }}
        volumeMounts:
          - name: raftq
            mountPath: /run/raftq
            readOnly: true
          - name: backups
            mountPath: /backups
          - name: tmp
            mountPath: /tmp
    volumes:
      - name: raftq
        secret:
          # A backup needs an admin token, and running nodes would accept a new one only after a minute.
          secretName: {{ include "raftq.name" . }}-operator
          defaultMode: 288  # 0440
      - name: backups
        persistentVolumeClaim:
          claimName: {{ include "raftq.backupClaim" . }}
      - name: tmp
        emptyDir: {}
{{- end }}

{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "raftq.name" .) }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "raftq.backupClaim" . }}
  labels:
    {{- include "raftq.labels" (list . $name) | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: ["ReadWriteOnce"]
  {{- with .Values.backup.className }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.backup.size }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" (list . $name) | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  suspend: {{ not (empty .Values.maintenance) }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      {{- $unit := get (dict "s" 1 "m" 60 "h" 3600) (regexFind "[smh]" .Values.backup.timeout) }}
      {{- $seconds := mul (trimAll "smh" .Values.backup.timeout) $unit (add1 (len .Values.extraGroups)) }}
      # A Job whose pod cannot start never fails by itself, and would block every later backup.
      activeDeadlineSeconds: {{ add 1800 (mul 2 $seconds) }}
      {{- include "raftq.backupJob" . | nindent 6 }}
---
{{- if .Values.maintenance }}
# `kubectl cp` can read the backups from this pod.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}s
  labels:
    {{- include "raftq.labels" (list . (printf "%ss" $name)) | nindent 4 }}
spec:
  automountServiceAccountToken: false
  {{- include "raftq.pod" . | nindent 2 }}
  containers:
    - name: backups
      {{- include "raftq.container" (list . .Values.jobs.resources) | nindent 6 }}
      args: ["sh", "-c", "trap exit TERM; sleep infinity & wait"]
      volumeMounts:
        - name: backups
          mountPath: /backups
          readOnly: true
  volumes:
    - name: backups
      persistentVolumeClaim:
        claimName: {{ include "raftq.backupClaim" . }}
{{- else }}
# The first backup is taken at once. Most storage classes bind a claim only when a pod uses it, so
# `helm install --wait` would otherwise wait for the schedule.
{{ include "raftq.job" (list . $name (include "raftq.backupJob" .) "") }}
{{- end }}
{{- end }}
