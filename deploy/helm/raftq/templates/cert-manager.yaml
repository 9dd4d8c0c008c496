{{- if .Values.tls.certManager.enabled }}
{{- $name := include "raftq.name" . }}
{{- $labels := include "raftq.labels" (list . $name) }}
{{- if not .Values.tls.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels:
    {{- $labels | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels:
    {{- $labels | nindent 4 }}
spec:
  isCA: true
  commonName: raftq cluster CA
  secretName: {{ $name }}-ca-tls
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    size: 256
    # With a new key, the renewed CA would not verify the nodes' current certificates.
    rotationPolicy: Never
  issuerRef:
    name: {{ $name }}-self-signed
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels:
    {{- $labels | nindent 4 }}
spec:
  ca:
    secretName: {{ $name }}-ca-tls
{{- end }}
{{- range $group := include "raftq.groups" . | fromJsonArray }}
{{- range $node := $group.nodes }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $node }}
  labels:
    {{- include "raftq.labels" (list $ $group.name) | nindent 4 }}
spec:
  secretName: {{ $node }}-tls
  commonName: {{ $node }}
  duration: {{ mul 24 (int $.Values.tls.days) }}h
  # Nodes identify each other by this URI.
  uris: ["raftq://node/{{ $node }}"]
  {{- $addresses := list "127.0.0.1" "::1" }}
  dnsNames:
    {{- range include "raftq.hosts" (list $ $group $node $.Release.Namespace) | fromJsonArray }}
    {{- if regexMatch "^[0-9.]+$" . }}
    {{- $addresses = append $addresses . }}
    {{- else }}
    - {{ quote . }}
    {{- end }}
    {{- end }}
    - localhost
  ipAddresses: {{ toJson $addresses }}
  usages: ["digital signature", "server auth", "client auth"]
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef:
    {{- $.Values.tls.certManager.issuerRef | default (dict "name" (printf "%s-ca" $name)) | toYaml | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
