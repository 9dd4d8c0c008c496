apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftq
  labels:
    app.kubernetes.io/name: raftq
spec:
  serviceName: raftq-nodes
  replicas: 3
  # All at once: the first node is ready only when a second one is there.
  podManagementPolicy: Parallel
  # An update still goes node by node, and waits for each to be ready.
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: raftq
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftq
    spec:
      automountServiceAccountToken: false
      # RAFTQ_DRAIN_TIMEOUT_MS (10 s), the pause of preStop, and room.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would lose the majority together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftq
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: raftq
      containers:
        - name: raftqd
          image: raftq:0.2.0
          imagePullPolicy: IfNotPresent
          args: ["raftqd"]
          env:
            - name: RAFTQ_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTQ_CLUSTER
              value: >-
                raftq-0=raftq-0.raftq-nodes:7621,raftq-1=raftq-1.raftq-nodes:7621,raftq-2=raftq-2.raftq-nodes:7621
            # From the last step of README.md on, no pod begins with an empty volume.
            - name: RAFTQ_EXPECT_DATA
              valueFrom:
                configMapKeyRef:
                  name: raftq-founded
                  key: expect-data
                  optional: true
            # 0.0.0.0 is every address, of IPv4 and IPv6.
            - name: RAFTQ_NATIVE
              value: 0.0.0.0:7601
            - name: RAFTQ_HTTP
              value: 0.0.0.0:7611
            - name: RAFTQ_PEER
              value: 0.0.0.0:7621
            - name: RAFTQ_ADVERTISE_NATIVE
              value: $(RAFTQ_NODE_ID).raftq-nodes.$(NAMESPACE).svc:7601
            - name: RAFTQ_ADVERTISE_HTTP
              value: $(RAFTQ_NODE_ID).raftq-nodes.$(NAMESPACE).svc:7611
            - name: RAFTQ_PEER_TLS_CA
              value: /run/raftq/node/ca.crt
            - name: RAFTQ_PEER_TLS_CERT
              value: /run/raftq/node/node.crt
            - name: RAFTQ_PEER_TLS_KEY
              value: /run/raftq/node/node.key
            - name: RAFTQ_CLIENT_TLS_CERT
              value: /run/raftq/node/node.crt
            - name: RAFTQ_CLIENT_TLS_KEY
              value: /run/raftq/node/node.key
            - name: RAFTQ_TOKENS_FILE
              value: /run/raftq/tokens/tokens
          ports:
            - name: native
              containerPort: 7601
            - name: http
              containerPort: 7611
            - name: peer
              containerPort: 7621
          # A node reads its whole log before it listens.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Only a process that hangs is ended; one without a majority must stay and wait. One that is sent
          # a snapshot is silent while it loads it, eight seconds for each million tasks.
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
              # Until the client service sends no new connections here. Leadership is handed
              # over by raftqd itself when SIGTERM comes after this.
              exec:
                command: ["sleep", "3"]
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            limits:
              memory: 4Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: storage
              mountPath: /var/lib/raftq
            - name: tmp
              mountPath: /tmp
            # A pod sees its own key only.
            - name: credentials
              mountPath: /run/raftq/node
              subPathExpr: $(RAFTQ_NODE_ID)
              readOnly: true
            - name: tokens
              mountPath: /run/raftq/tokens
              readOnly: true
      volumes:
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
        - name: credentials
          secret:
            secretName: raftq-credentials
            defaultMode: 0440
            items:
              - {key: ca.crt, path: raftq-0/ca.crt}
              - {key: raftq-0.crt, path: raftq-0/node.crt}
              - {key: raftq-0.key, path: raftq-0/node.key}
              - {key: ca.crt, path: raftq-1/ca.crt}
              - {key: raftq-1.crt, path: raftq-1/node.crt}
              - {key: raftq-1.key, path: raftq-1/node.key}
              - {key: ca.crt, path: raftq-2/ca.crt}
              - {key: raftq-2.crt, path: raftq-2/node.crt}
              - {key: raftq-2.key, path: raftq-2/node.key}
        - name: tokens
          secret:
            secretName: raftq-tokens
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: storage
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 20Gi
