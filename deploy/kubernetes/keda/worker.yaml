# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: mail-worker
  labels:
    app.kubernetes.io/name: mail-worker
    app.kubernetes.io/part-of: raftq
spec:
  # There is no `replicas`, because the ScaledObject sets it.
  selector:
    matchLabels:
      app.kubernetes.io/name: mail-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: mail-worker
        app.kubernetes.io/part-of: raftq
    spec:
      # This allows for --drain, and 20 seconds for the shutdown.
      terminationGracePeriodSeconds: 50
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: your-application:1.0
          command:
            - raftq
            - worker
            - "mail:app"
            - --queue
            - "mail"
            - --processes
            - "1"
            - --concurrency
            - "16"
            - --drain
            - 30s
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTQ_ADDRESSES
              value: raftq.$(NAMESPACE).svc:7601
            - name: RAFTQ_TLS_CA
              value: /run/raftq/ca.crt
            - name: RAFTQ_TOKEN_FILE
              value: /run/raftq/token
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: raftq
              mountPath: /run/raftq
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: raftq
          secret:
            secretName: mail-worker
            defaultMode: 288  # 0440
        - name: tmp
          emptyDir: {}
