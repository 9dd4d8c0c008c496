# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# Only the nodes of this group can reach the peer port, which also requires mutual TLS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftq-g1
  labels:
    app.kubernetes.io/name: raftq-g1
    app.kubernetes.io/part-of: raftq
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
---
# Draining machines evicts one node at a time, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftq-g1
  labels:
    app.kubernetes.io/name: raftq-g1
    app.kubernetes.io/part-of: raftq
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftq-g1
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftq-g1-node
  labels:
    app.kubernetes.io/name: raftq-g1-node
    app.kubernetes.io/part-of: raftq
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: raftq-g1-node
  labels:
    app.kubernetes.io/name: raftq-g1-node
    app.kubernetes.io/part-of: raftq
rules:
  - apiGroups: [""]
    resources: ["configmaps"]
    resourceNames: ["raftq-g1-founded"]
    verbs: ["get", "create", "patch"]
  - apiGroups: [""]
    resources: ["pods"]
    resourceNames: ["raftq-g1-0", "raftq-g1-1", "raftq-g1-2"]
    verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: raftq-g1-node
  labels:
    app.kubernetes.io/name: raftq-g1-node
    app.kubernetes.io/part-of: raftq
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: raftq-g1-node
subjects:
  - kind: ServiceAccount
    name: raftq-g1-node
---
# This Service gives each node a name, for the other nodes and for clients that connect to the leader.
apiVersion: v1
kind: Service
metadata:
  name: raftq-g1-nodes
  labels:
    app.kubernetes.io/name: raftq-g1
    app.kubernetes.io/part-of: raftq
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # A node is ready only when it has a quorum, so nodes must find each other before that.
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
    app.kubernetes.io/part-of: raftq
spec:
  serviceName: raftq-g1-nodes
  replicas: 3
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
      app.kubernetes.io/name: raftq-g1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftq-g1
        app.kubernetes.io/part-of: raftq
    spec:
      serviceAccountName: raftq-g1-node
      automountServiceAccountToken: false
      # This allows for preStop and for drain_timeout_ms, with a margin.
      terminationGracePeriodSeconds: 3645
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
          # If two nodes shared a machine, its failure would end the quorum.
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
      initContainers:
        # This creates the data directory at the node's first start, and records that in a ConfigMap.
        # From then on it rejects an empty volume.
        - name: claim-volume
          image: raftq:0.4.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 512Mi
          args: ["python", "-m", "raftq.kubernetes", "claim-volume", "raftq-g1-founded"]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - name: RAFTQ_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: RAFTQ_CLUSTER
              value: "raftq-g1-0=raftq-g1-0.raftq-g1-nodes:7621,\
                raftq-g1-1=raftq-g1-1.raftq-g1-nodes:7621,\
                raftq-g1-2=raftq-g1-2.raftq-g1-nodes:7621"
            - name: RAFTQ_DATA_DIR
              value: /var/lib/raftq/node
          volumeMounts:
            - name: storage
              mountPath: /var/lib/raftq
            - name: kubernetes-api
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
      containers:
        - name: raftqd
          image: raftq:0.4.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 512Mi
          # The long grace period is only for preStop. The shell kills a node that hangs after
          # SIGTERM, because the kubelet would wait for all of it.
          args:
            - sh
            - -c
            - |
              "$0" "$@" & node=$!
              trap 'kill $node; (sleep 45; kill -KILL $node) &' TERM INT QUIT
              trap 'kill -HUP $node' HUP USR1 USR2
              while wait $node; status=$?; kill -0 $node 2>/dev/null; do :; done
              exit $status
            - raftqd
            - --expect-data
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTQ_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: RAFTQ_CLUSTER
              value: "raftq-g1-0=raftq-g1-0.raftq-g1-nodes:7621,\
                raftq-g1-1=raftq-g1-1.raftq-g1-nodes:7621,\
                raftq-g1-2=raftq-g1-2.raftq-g1-nodes:7621"
            - name: RAFTQ_DATA_DIR
              value: /var/lib/raftq/node
            # 0.0.0.0 stands for every IPv4 and IPv6 address.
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
                    (timeout 3600 python -m raftq.kubernetes await-quorum
                    raftq-g1-0 raftq-g1-1 raftq-g1-2 || sleep 3) 2>&1 | tee /proc/1/fd/2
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
          secret:
            secretName: raftq-g1-credentials
            defaultMode: 288  # 0440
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
        resources:
          requests:
            storage: 20Gi
