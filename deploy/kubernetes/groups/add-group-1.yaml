# Adds the group to the installation. The command is idempotent, so the Job may retry it.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftq-g1-add
spec:
  backoffLimit: 10
  ttlSecondsAfterFinished: 3600
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: raftq
          image: raftq:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            - raftq
            - group
            - add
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
              value: /run/raftq/operator/ca.crt
            - name: RAFTQ_TOKEN_FILE
              value: /run/raftq/operator/token
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: operator
              mountPath: /run/raftq/operator
              readOnly: true
      volumes:
        - name: operator
          secret:
            secretName: raftq-operator
            defaultMode: 0440
