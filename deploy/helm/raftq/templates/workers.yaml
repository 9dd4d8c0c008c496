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
    metadata:
      labels:
        {{- include "raftq.labels" (list $ $name) | nindent 8 }}
      {{- with $worker.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      # This allows for --drain, and 20 seconds for the shutdown.
      terminationGracePeriodSeconds: {{ add (int $worker.drainSeconds) 20 }}
      {{- with $worker.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- else }}
      automountServiceAccountToken: false
      {{- end }}
      {{- print (include "raftq.podSecurity" $worker.runAsUser) (include "raftq.pullSecrets" $) (include "raftq.placement" $worker) | nindent 6 }}
      containers:
        - name: worker
          image: {{ $worker.image }}
          command:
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
            {{- include "raftq.clientVariables" $ | nindent 12 }}
            {{- with $worker.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $worker.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $worker.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- include "raftq.containerSecurity" $worker.readOnlyRootFilesystem | nindent 10 }}
          volumeMounts:
            - name: raftq
              mountPath: /run/raftq
              readOnly: true
            - name: tmp
              mountPath: /tmp
            {{- with $worker.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: raftq
          secret:
            secretName: {{ $name }}
            defaultMode: 288  # 0440
        - name: tmp
          emptyDir: {}
        {{- with $worker.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
