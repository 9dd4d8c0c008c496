{{- define "raftq.nodeRules" -}}
- apiGroups: [""]
  resources: ["configmaps"]
  resourceNames: ["{{ .name }}-founded"]
  verbs: ["get", "create", "patch"]
- apiGroups: [""]
  resources: ["pods"]
  resourceNames: ["{{ join "\", \"" .nodes }}"]
  verbs: ["get"]
{{- end }}

{{/* The variables that the init container and raftqd share. Takes the group. */}}
{{- define "raftq.nodeVariables" -}}
{{- $members := list }}
{{- range .nodes }}{{ $members = append $members (printf "%s=%s.%s-nodes:7621" . . $.name) }}{{ end -}}
- name: RAFTQ_NODE_ID
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: RAFTQ_CLUSTER
  value: "{{ join ",\\\n    " $members }}"
- name: RAFTQ_DATA_DIR
  value: /var/lib/raftq/node
{{- end }}

{{- range $group := include "raftq.groups" . | fromJsonArray }}
{{- $inMaintenance := has $group.number (toStrings $.Values.maintenance) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $group.name }}
  labels:
    {{- include "raftq.labels" (list $ $group.name) | nindent 4 }}
spec:
  serviceName: {{ $group.name }}-nodes
  replicas: {{ int $.Values.replicas }}
  # The pods start together, because the first is ready only when it has a quorum.
  podManagementPolicy: Parallel
  # An update replaces one pod at a time, but starts even if another is down; see preStop.
  # With an explicit partition, a pod that you delete returns with the new template.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: 0
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $group.name }}
  template:
    metadata:
      labels:
        {{- merge (include "raftq.labels" (list $ $group.name) | fromYaml) $.Values.podLabels | toYaml | nindent 8 }}
      {{- with $.Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $group.name }}-node
      automountServiceAccountToken: false
      {{- $drainSeconds := div (int (dig "drain_timeout_ms" 10000 $.Values.settings)) 1000 }}
      {{- $stopSeconds := add 25 (mul 2 $drainSeconds) }}
      {{- $waitSeconds := ternary 5 (int ($.Values.quorumWaitSeconds | default 3600)) (or $inMaintenance (eq (len $group.nodes) 1)) }}
      # This allows for preStop and for drain_timeout_ms, with a margin.
      terminationGracePeriodSeconds: {{ add $waitSeconds $stopSeconds }}
      {{- include "raftq.pod" $ | nindent 6 }}
      {{- with $.Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq $.Values.antiAffinity "required" }}
          # If two nodes shared a machine, its failure would end the quorum.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: {{ $group.name }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: {{ $group.name }}
          {{- end }}
        {{- with $.Values.zones.names }}
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: topology.kubernetes.io/zone
                    operator: In
                    values: {{ toJson . }}
        {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ eq $.Values.zones.spread "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: {{ $group.name }}
      {{- if not $inMaintenance }}
      initContainers:
        # This creates the data directory at the node's first start, and records that in a ConfigMap.
        # From then on it rejects an empty volume.
        - name: claim-volume
          {{- include "raftq.container" (list $ $.Values.resources) | nindent 10 }}
          args: ["python", "-m", "raftq.kubernetes", "claim-volume", "{{ $group.name }}-founded"]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- include "raftq.nodeVariables" $group | nindent 12 }}
          volumeMounts:
            - name: storage
              mountPath: /var/lib/raftq
            - name: kubernetes-api
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
      {{- end }}
      containers:
        - name: raftqd
          {{- include "raftq.container" (list $ $.Values.resources) | nindent 10 }}
          {{- if $inMaintenance }}
          args: ["sh", "-c", "trap exit TERM; sleep infinity & wait"]
          {{- else }}
          # The long grace period is only for preStop. The shell kills a node that hangs after
          # SIGTERM, because the kubelet would wait for all of it.
          args:
            - sh
            - -c
            - |
              "$0" "$@" & node=$!
              trap 'kill $node; (sleep {{ $stopSeconds }}; kill -KILL $node) &' TERM INT QUIT
              trap 'kill -HUP $node' HUP USR1 USR2
              while wait $node; status=$?; kill -0 $node 2>/dev/null; do :; done
              exit $status
            - raftqd
            - --expect-data
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- include "raftq.namespaceVariable" $ | nindent 12 }}
            {{- include "raftq.nodeVariables" $group | nindent 12 }}
            # 0.0.0.0 stands for every IPv4 and IPv6 address.
            - name: RAFTQ_NATIVE
              value: 0.0.0.0:7601
            - name: RAFTQ_HTTP
              value: 0.0.0.0:7611
            - name: RAFTQ_PEER
              value: 0.0.0.0:7621
            - name: RAFTQ_ADVERTISE_NATIVE
              value: $(RAFTQ_NODE_ID).{{ $group.name }}-nodes.$(NAMESPACE).svc:7601
            - name: RAFTQ_ADVERTISE_HTTP
              value: $(RAFTQ_NODE_ID).{{ $group.name }}-nodes.$(NAMESPACE).svc:7611
            - name: RAFTQ_PEER_TLS_CA
              value: /run/raftq/nodes/$(RAFTQ_NODE_ID)/ca.crt
            - name: RAFTQ_PEER_TLS_CERT
              value: /run/raftq/nodes/$(RAFTQ_NODE_ID)/node.crt
            - name: RAFTQ_PEER_TLS_KEY
              value: /run/raftq/nodes/$(RAFTQ_NODE_ID)/node.key
            - name: RAFTQ_CLIENT_TLS_CERT
              value: /run/raftq/nodes/$(RAFTQ_NODE_ID)/node.crt
            - name: RAFTQ_CLIENT_TLS_KEY
              value: /run/raftq/nodes/$(RAFTQ_NODE_ID)/node.key
            - name: RAFTQ_TOKENS_FILE
              value: /run/raftq/tokens/tokens
            {{- range $key, $value := $.Values.settings }}
            - name: RAFTQ_{{ upper $key }}
              value: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
            {{- end }}
          ports:
            - name: native
              containerPort: 7601
            - name: http
              containerPort: 7611
            - name: peer
              containerPort: 7621
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if not $inMaintenance }}
          # A node reads its whole log before it listens.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Only a process that hangs is restarted, and not one that lacks a quorum. A node does not
          # respond while it loads a snapshot, which takes eight seconds for each million tasks.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 18
          lifecycle:
            preStop:
              # Keep running while the quorum needs this node, and until the Service sends no new
              # connections. An older image only sleeps. On SIGTERM, raftqd transfers leadership.
              exec:
                command:
                  - sh
                  - -c
                  - >-
                    (timeout {{ $waitSeconds }} python -m raftq.kubernetes await-quorum
                    {{ join " " $group.nodes }} || sleep 3) 2>&1 | tee /proc/1/fd/2
          {{- end }}
          volumeMounts:
            - name: storage
              mountPath: /var/lib/raftq
            - name: tmp
              mountPath: /tmp
            # A mount with subPath would never receive a renewed certificate.
            - name: credentials
              mountPath: /run/raftq/nodes
              readOnly: true
            - name: tokens
              mountPath: /run/raftq/tokens
              readOnly: true
            - name: kubernetes-api
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
      volumes:
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
        - name: credentials
          {{- if $.Values.tls.certManager.enabled }}
          projected:
            defaultMode: 288  # 0440
            sources:
              {{- range $group.nodes }}
              - secret:
                  name: {{ . }}-tls
                  items:
                    - {key: ca.crt, path: {{ . }}/ca.crt}
                    - {key: tls.crt, path: {{ . }}/node.crt}
                    - {key: tls.key, path: {{ . }}/node.key}
              {{- end }}
          {{- else }}
          secret:
            secretName: {{ $group.name }}-credentials
            defaultMode: 288  # 0440
            items:
              {{- range $group.nodes }}
              - {key: ca.crt, path: {{ . }}/ca.crt}
              - {key: {{ . }}.crt, path: {{ . }}/node.crt}
              - {key: {{ . }}.key, path: {{ . }}/node.key}
              {{- end }}
          {{- end }}
        - name: tokens
          secret:
            secretName: {{ include "raftq.name" $ }}-tokens
            defaultMode: 288  # 0440
        - name: kubernetes-api
          projected:
            sources:
              - serviceAccountToken:
                  path: token
                  # At least a fifth of this remains when preStop reads the token.
                  expirationSeconds: 86400
              - configMap:
                  name: kube-root-ca.crt
              - downwardAPI:
                  items:
                    - path: namespace
                      fieldRef:
                        fieldPath: metadata.namespace
  volumeClaimTemplates:
    - metadata:
        name: storage
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with $.Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ $.Values.storage.size }}
---
{{ include "raftq.account" (list $ (printf "%s-node" $group.name) (include "raftq.nodeRules" $group)) }}
{{- end }}
