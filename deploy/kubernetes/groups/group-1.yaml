# An extra Raft group: the manifests of the parent directory under other names. The comments are there.
apiVersion: v1
kind: Service
metadata:
  name: raftq-g1-nodes
  labels:
    app.kubernetes.io/name: raftq-g1
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftq-g1
  ports:
    - name: native
      port: 7601
    - name: http
      port: 7611
    - name: peer
      port: 7621
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftq-g1
  labels:
    app.kubernetes.io/name: raftq-g1
spec:
  serviceName: raftq-g1-nodes
  replicas: 3
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: raftq-g1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftq-g1
    spec:
      automountServiceAccountToken: false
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
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftq-g1
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: raftq-g1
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
              value: "raftq-g1-0=raftq-g1-0.raftq-g1-nodes:7621,\
                raftq-g1-1=raftq-g1-1.raftq-g1-nodes:7621,\
                raftq-g1-2=raftq-g1-2.raftq-g1-nodes:7621"
            - name: RAFTQ_EXPECT_DATA
              valueFrom:
                configMapKeyRef:
                  name: raftq-g1-founded
                  key: expect-data
                  optional: true
            - name: RAFTQ_NATIVE
              value: 0.0.0.0:7601
            - name: RAFTQ_HTTP
              value: 0.0.0.0:7611
            - name: RAFTQ_PEER
              value: 0.0.0.0:7621
            - name: RAFTQ_ADVERTISE_NATIVE
              value: $(RAFTQ_NODE_ID).raftq-g1-nodes.$(NAMESPACE).svc:7601
            - name: RAFTQ_ADVERTISE_HTTP
              value: $(RAFTQ_NODE_ID).raftq-g1-nodes.$(NAMESPACE).svc:7611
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
            secretName: raftq-g1-credentials
            defaultMode: 0440
            items:
              - {key: ca.crt, path: raftq-g1-0/ca.crt}
              - {key: raftq-g1-0.crt, path: raftq-g1-0/node.crt}
              - {key: raftq-g1-0.key, path: raftq-g1-0/node.key}
              - {key: ca.crt, path: raftq-g1-1/ca.crt}
              - {key: raftq-g1-1.crt, path: raftq-g1-1/node.crt}
              - {key: raftq-g1-1.key, path: raftq-g1-1/node.key}
              - {key: ca.crt, path: raftq-g1-2/ca.crt}
              - {key: raftq-g1-2.crt, path: raftq-g1-2/node.crt}
              - {key: raftq-g1-2.key, path: raftq-g1-2/node.key}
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
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftq-g1
  labels:
    app.kubernetes.io/name: raftq-g1
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftq-g1
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftq-g1
  labels:
    app.kubernetes.io/name: raftq-g1
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: raftq-g1
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: raftq-g1
      ports:
        - port: 7621
    - ports:
        - port: 7601
        - port: 7611
