{{- $name := include "raftq.name" . }}
{{- range $group := include "raftq.groups" . | fromJsonArray }}
---
# This Service gives each node a name, for the other nodes and for clients that connect to the leader.
apiVersion: v1
kind: Service
metadata:
  name: {{ $group.name }}-nodes
  labels:
    {{- include "raftq.labels" (list $ $group.name) | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # A node is ready only when it has a quorum, so nodes must find each other before that.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ $group.name }}
  ports:
    - name: native
      port: 7601
    - name: http
      port: 7611
    - name: peer
      port: 7621
{{- end }}
---
# Clients connect to any ready node first, and discover the others from there.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" (list . $name) | nindent 4 }}
spec:
  selector:
    app.kubernetes.io/name: {{ $name }}
  ports:
    - name: native
      port: 7601
    - name: http
      port: 7611
