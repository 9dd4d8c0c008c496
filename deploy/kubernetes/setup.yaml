# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftq-setup
  labels:
    app.kubernetes.io/name: raftq-setup
    app.kubernetes.io/part-of: raftq
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: raftq-setup
  labels:
    app.kubernetes.io/name: raftq-setup
    app.kubernetes.io/part-of: raftq
rules:
  # Kubernetes cannot restrict this verb to certain names.
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["create"]
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["get", "patch"]
    resourceNames:
      - raftq-ca
      - raftq-tokens
      - raftq-credentials
      - raftq-g1-credentials
      - raftq-operator
      - mail-worker
      - mail-scaler
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: raftq-setup
  labels:
    app.kubernetes.io/name: raftq-setup
    app.kubernetes.io/part-of: raftq
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: raftq-setup
subjects:
  - kind: ServiceAccount
    name: raftq-setup
---
# This Job creates the certificates and tokens that are missing. Pods wait for its Secrets.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftq-setup
  labels:
    app.kubernetes.io/name: raftq-setup
    app.kubernetes.io/part-of: raftq
spec:
  ttlSecondsAfterFinished: 3600
  backoffLimit: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftq-setup
        app.kubernetes.io/part-of: raftq
    spec:
      restartPolicy: Never
      serviceAccountName: raftq-setup
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: setup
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
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          args:
            - python
            - -m
            - raftq.kubernetes
            - setup
            - |
              {
                "caSecret": "raftq-ca",
                "days": 365,
                "groups": [
                  {
                    "nodes": {
                      "raftq-0": [
                        "raftq-0.raftq-nodes.$(NAMESPACE).svc",
                        "raftq-0.raftq-nodes",
                        "raftq",
                        "raftq.$(NAMESPACE).svc"
                      ],
                      "raftq-1": [
                        "raftq-1.raftq-nodes.$(NAMESPACE).svc",
                        "raftq-1.raftq-nodes",
                        "raftq",
                        "raftq.$(NAMESPACE).svc"
                      ],
                      "raftq-2": [
                        "raftq-2.raftq-nodes.$(NAMESPACE).svc",
                        "raftq-2.raftq-nodes",
                        "raftq",
                        "raftq.$(NAMESPACE).svc"
                      ]
                    },
                    "secret": "raftq-credentials"
                  },
                  {
                    "nodes": {
                      "raftq-g1-0": [
                        "raftq-g1-0.raftq-g1-nodes.$(NAMESPACE).svc",
                        "raftq-g1-0.raftq-g1-nodes"
                      ],
                      "raftq-g1-1": [
                        "raftq-g1-1.raftq-g1-nodes.$(NAMESPACE).svc",
                        "raftq-g1-1.raftq-g1-nodes"
                      ],
                      "raftq-g1-2": [
                        "raftq-g1-2.raftq-g1-nodes.$(NAMESPACE).svc",
                        "raftq-g1-2.raftq-g1-nodes"
                      ]
                    },
                    "secret": "raftq-g1-credentials"
                  }
                ],
                "name": "raftq",
                "tokens": [
                  {
                    "role": "admin",
                    "secret": "raftq-operator"
                  },
                  {
                    "role": "work",
                    "secret": "mail-worker"
                  },
                  {
                    "needsKeyPair": true,
                    "queues": [
                      "mail"
                    ],
                    "role": "view",
                    "secret": "mail-scaler"
                  }
                ],
                "tokensSecret": "raftq-tokens"
              }
---
# The same program runs daily, to renew certificates.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftq-setup
  labels:
    app.kubernetes.io/name: raftq-setup
    app.kubernetes.io/part-of: raftq
spec:
  schedule: "23 3 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 10
      template:
        metadata:
          labels:
            app.kubernetes.io/name: raftq-setup
            app.kubernetes.io/part-of: raftq
        spec:
          restartPolicy: Never
          serviceAccountName: raftq-setup
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: setup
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
              env:
                - name: NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
              args:
                - python
                - -m
                - raftq.kubernetes
                - setup
                - |
                  {
                    "caSecret": "raftq-ca",
                    "days": 365,
                    "groups": [
                      {
                        "nodes": {
                          "raftq-0": [
                            "raftq-0.raftq-nodes.$(NAMESPACE).svc",
                            "raftq-0.raftq-nodes",
                            "raftq",
                            "raftq.$(NAMESPACE).svc"
                          ],
                          "raftq-1": [
                            "raftq-1.raftq-nodes.$(NAMESPACE).svc",
                            "raftq-1.raftq-nodes",
                            "raftq",
                            "raftq.$(NAMESPACE).svc"
                          ],
                          "raftq-2": [
                            "raftq-2.raftq-nodes.$(NAMESPACE).svc",
                            "raftq-2.raftq-nodes",
                            "raftq",
                            "raftq.$(NAMESPACE).svc"
                          ]
                        },
                        "secret": "raftq-credentials"
                      },
                      {
                        "nodes": {
                          "raftq-g1-0": [
                            "raftq-g1-0.raftq-g1-nodes.$(NAMESPACE).svc",
                            "raftq-g1-0.raftq-g1-nodes"
                          ],
                          "raftq-g1-1": [
                            "raftq-g1-1.raftq-g1-nodes.$(NAMESPACE).svc",
                            "raftq-g1-1.raftq-g1-nodes"
                          ],
                          "raftq-g1-2": [
                            "raftq-g1-2.raftq-g1-nodes.$(NAMESPACE).svc",
                            "raftq-g1-2.raftq-g1-nodes"
                          ]
                        },
                        "secret": "raftq-g1-credentials"
                      }
                    ],
                    "name": "raftq",
                    "tokens": [
                      {
                        "role": "admin",
                        "secret": "raftq-operator"
                      },
                      {
                        "role": "work",
                        "secret": "mail-worker"
                      },
                      {
                        "needsKeyPair": true,
                        "queues": [
                          "mail"
                        ],
                        "role": "view",
                        "secret": "mail-scaler"
                      }
                    ],
                    "tokensSecret": "raftq-tokens"
                  }
