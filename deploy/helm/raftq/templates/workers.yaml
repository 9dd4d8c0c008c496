{{/* The pod of a worker, or of the Job that declares its App. Takes the root, the key, the values and "worker" or "declare". */}}
{{- define "raftq.workerPod" -}}
{{- $root := index . 0 }}{{ $key := index . 1 }}{{ $worker := index . 2 }}{{ $isJob := eq (index . 3) "declare" }}
{{- $name := printf "%s-%s" $key (index . 3) }}
{{- $hasProbes := and (not $isJob) (dig "probes" true $worker) -}}
metadata:
  labels:
    {{- include "raftq.labels" (list $root $name) | nindent 4 }}
  {{- with $worker.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if $isJob }}
  restartPolicy: Never
  {{- else }}
  # This allows for --drain, and 20 seconds for the shutdown.
  terminationGracePeriodSeconds: {{ add (int $worker.drainSeconds) 20 }}
  {{- end }}
  {{- with $worker.serviceAccountName }}
  serviceAccountName: {{ . | quote }}
  {{- else }}
  automountServiceAccountToken: false
  {{- end }}
  {{- print (include "raftq.podSecurity" (list $root $worker.runAsUser)) (include "raftq.pullSecrets" $root) (include "raftq.placement" $worker) | nindent 2 }}
  containers:
    - name: worker
      image: {{ $worker.image }}
      command:
        {{- if $isJob }}
        - python3
        - -c
        - |
          {{- include "raftq.declareProgram" . | nindent 10 }}
        {{- end }}
        - raftq
        - worker
        - {{ $worker.app | quote }}
        {{- range $worker.queues }}
        - --queue
        - {{ . | quote }}
        {{- end }}
        - --processes
        - {{ int $worker.processes | quote }}
        - --concurrency
        - {{ int $worker.concurrency | quote }}
        - --drain
        - {{ int $worker.drainSeconds }}s
        {{- range $worker.extraArgs }}
        - {{ . | quote }}
        {{- end }}
      env:
        {{- include "raftq.clientVariables" $root | nindent 8 }}
        {{- if $hasProbes }}
        - name: RAFTQ_HEALTH_FILE
          value: /tmp/raftq-health
        {{- end }}
        {{- with $worker.env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $worker.envFrom }}
      envFrom:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $hasProbes }}
      {{- include "raftq.workerProbes" . | nindent 6 }}
      {{- end }}
      {{- with $worker.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "raftq.containerSecurity" $worker.readOnlyRootFilesystem | nindent 6 }}
      volumeMounts:
        - name: raftq
          mountPath: /run/raftq
          readOnly: true
        - name: tmp
          mountPath: /tmp
        {{- with $worker.volumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: raftq
      secret:
        secretName: {{ $key }}-worker
        defaultMode: 288  # 0440
    - name: tmp
      emptyDir: {}
    {{- with $worker.volumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{/* An older raftq ignores RAFTQ_HEALTH_FILE, and passes these probes without the file. */}}
{{- define "raftq.workerProbes" -}}
startupProbe:
  exec:
    command:
      - python3
      - -ISc
      - |
        import os, subprocess, sys
        if not os.path.exists(os.environ["RAFTQ_HEALTH_FILE"]):
            usage = ["raftq", "worker", "--health-file=-", "--help"]
            if subprocess.run(usage, capture_output=True).returncode == 0:
                sys.exit("the worker has not written its health file")
  initialDelaySeconds: 5
  periodSeconds: 5
  timeoutSeconds: 60
  failureThreshold: 120
# A rollout keeps the old pods until a new one has loaded and declared its App.
readinessProbe:
  exec:
    command:
      - python3
      - -ISc
      - |
        import os, sys
        path = os.environ["RAFTQ_HEALTH_FILE"]
        if os.path.exists(path) and open(path).read() != "ready\n":
            sys.exit("no worker process has started and reached the cluster")
  periodSeconds: 10
  timeoutSeconds: 10
# This checks only the supervisor, which runs no task and replaces processes that hang.
livenessProbe:
  exec:
    command:
      - python3
      - -ISc
      - |
        import os, sys, time
        path = os.environ["RAFTQ_HEALTH_FILE"]
        if os.path.exists(path) and time.time() - os.path.getmtime(path) > 60:
            sys.exit("the supervisor has not written its health file for a minute")
  periodSeconds: 30
  timeoutSeconds: 30
{{- end }}

{{- range $key, $worker := include "raftq.workers" . | fromJson }}
{{- $name := printf "%s-worker" $key }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" (list $ $name) | nindent 4 }}
spec:
  {{- if $worker.keda.enabled }}
  # There is no `replicas`, because the ScaledObject sets it.
  {{- else }}
  replicas: {{ int $worker.replicas }}
  {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  template:
    {{- include "raftq.workerPod" (list $ $key $worker "worker") | nindent 4 }}
{{- end }}
