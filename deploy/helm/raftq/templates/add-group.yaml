{{/* Takes the root and the group. */}}
{{- define "raftq.addGroupJob" -}}
{{- $root := index . 0 }}{{ $group := index . 1 }}{{ $addresses := list }}
{{- range $group.nodes }}
  {{- $addresses = append $addresses (printf "%s.%s-nodes.$(NAMESPACE).svc:7601" . $group.name) }}
{{- end -}}
backoffLimit: 20
template:
  metadata:
    labels:
      {{- include "raftq.labels" (list $root (printf "%s-add" $group.name)) | nindent 6 }}
  spec:
    restartPolicy: Never
    automountServiceAccountToken: false
    {{- include "raftq.pod" $root | nindent 4 }}
    containers:
      - name: raftq
        {{- include "raftq.container" (list $root $root.Values.jobs.resources) | nindent 8 }}
        args:
          - python
          - -m
          - raftq.kubernetes
          - add-group
          - {{ quote $group.number }}
          - "{{ join ",\\\n            " $addresses }}"
        env:
          {{- include "raftq.clientVariables" $root | nindent 10 }}
        volumeMounts:
          - name: raftq
            mountPath: /run/raftq
            readOnly: true
    volumes:
      - name: raftq
        secret:
          secretName: {{ include "raftq.name" $root }}-operator
          defaultMode: 288  # 0440
{{- end }}

{{- range $group := include "raftq.groups" . | fromJsonArray | rest }}
---
# This Job adds the group to the installation, unless the home group already lists it.
{{ include "raftq.job" (list $ (printf "%s-add" $group.name) (include "raftq.addGroupJob" (list $ $group)) "") }}
{{- end }}
