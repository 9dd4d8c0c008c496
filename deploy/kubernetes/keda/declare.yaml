# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# KEDA starts no worker without demand, so this Job declares the App's schedules and subscriptions.
apiVersion: batch/v1
kind: Job
metadata:
  name: mail-declare
  labels:
    app.kubernetes.io/name: mail-declare
    app.kubernetes.io/part-of: raftq
spec:
  ttlSecondsAfterFinished: 3600
  backoffLimit: 20
  template:
    metadata:
      labels:
        app.kubernetes.io/name: mail-declare
        app.kubernetes.io/part-of: raftq
    spec:
      restartPolicy: Never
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
            - python3
            - -c
            - |
              import argparse, contextlib, importlib, os, subprocess, sys
              command = [*sys.argv[1:], "--declare-only"]
              usage = ["raftq", "worker", "--declare-only", "--help"]
              if subprocess.run(usage, capture_output=True).returncode == 0:
                  os.execvp("raftq", command)
              # Versions before 0.3.0 lack that option. Their limits are stored when a worker starts.
              import raftq
              for module in ("worker.finding", "worker.apps.loading", "app.application.loading"):
                  with contextlib.suppress(ModuleNotFoundError):
                      load_app = importlib.import_module(f"raftq.{module}").load_app
              parser = argparse.ArgumentParser()
              parser.add_argument("--include", "-I", action="append", default=[command[2]])
              app = load_app(",".join(parser.parse_known_args()[0].include))
              print("changed schedules:", app.sync_schedules())
              if hasattr(app, "sync_bindings"):
                  app.sync_bindings()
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
