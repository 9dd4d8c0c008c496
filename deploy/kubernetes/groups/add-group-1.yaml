# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
# This Job adds the group to the installation, unless the home group already lists it.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftq-g1-add
  labels:
    app.kubernetes.io/name: raftq-g1-add
    app.kubernetes.io/part-of: raftq
spec:
  ttlSecondsAfterFinished: 3600
  backoffLimit: 20
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftq-g1-add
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
        - name: raftq
          image: raftq:0.4.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 50m
              memory: 128Mi
          args:
            - python
            - -m
            - raftq.kubernetes
            - add-group
            - "1"
            - "raftq-g1-0.raftq-g1-nodes.$(NAMESPACE).svc:7601,\
              raftq-g1-1.raftq-g1-nodes.$(NAMESPACE).svc:7601,\
              raftq-g1-2.raftq-g1-nodes.$(NAMESPACE).svc:7601"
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
          volumeMounts:
            - name: raftq
              mountPath: /run/raftq
              readOnly: true
      volumes:
        - name: raftq
          secret:
            secretName: raftq-operator
            defaultMode: 288  # 0440
