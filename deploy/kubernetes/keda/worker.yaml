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
            - name: RAFTQ_HEALTH_FILE
              value: /tmp/raftq-health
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
