# The workers of the queue "mail". There is no `replicas`, because the ScaledObject sets it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: mail-worker
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: mail-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: mail-worker
    spec:
      # This allows for --drain (30 s by default) and 20 s for the shutdown.
      terminationGracePeriodSeconds: 50
      automountServiceAccountToken: false
      containers:
        - name: worker
          image: your-application:1.0
          command: ["raftq", "worker", "mail:app", "--queue", "mail", "--processes", "1", "--concurrency", "16"]
          env:
            - name: RAFTQ_ADDRESSES
              value: raftq.NAMESPACE.svc:7601
            - name: RAFTQ_TLS_CA
              value: /run/raftq/ca.crt
            - name: RAFTQ_TOKEN_FILE
              value: /run/raftq/token
          volumeMounts:
            - name: raftq
              mountPath: /run/raftq
              readOnly: true
      volumes:
        - name: raftq
          secret:
            secretName: mail-worker
