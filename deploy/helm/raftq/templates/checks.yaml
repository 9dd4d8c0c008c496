{{- /* This file renders nothing. It rejects the values that values.schema.json cannot check. */}}
{{- $name := include "raftq.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $extra := toStrings .Values.extraGroups }}
{{- $retired := toStrings .Values.retiredGroups }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
  {{- fail (printf "invalid name %q: expected at most 40 lowercase letters, digits and hyphens, starting with a letter; set fullnameOverride" $name) }}
{{- end }}
{{- if not (has $replicas (list 1 3 5 7)) }}
  {{- fail (printf "replicas is %d; expected 1, 3, 5 or 7, because an even number tolerates no more failures than the odd number below it" $replicas) }}
{{- end }}
{{- range $retired }}
  {{- if has . $extra }}
    {{- fail (printf "group %s is in both extraGroups and retiredGroups; a retired group's number cannot be used again" .) }}
  {{- end }}
{{- end }}
{{- range toStrings .Values.maintenance }}
  {{- if not (has . (append $extra "0")) }}
    {{- fail (printf "maintenance lists group %s; expected 0 for the home group, or a number from extraGroups" .) }}
  {{- end }}
{{- end }}
{{- range $key, $_ := .Values.settings }}
  {{- if regexMatch "^(node_id|data_dir|cluster|join|insecure|expect_data|started_file|tokens_file|native|http|peer|advertise_.*|(peer|client)_tls_.*)$" $key }}
    {{- fail (printf "settings.%s cannot be set, because the chart manages it; remove it" $key) }}
  {{- end }}
{{- end }}
{{- range $key, $worker := include "raftq.workers" . | fromJson }}
  {{- if not (and $worker.image $worker.app) }}
    {{- fail (printf "workers.%s needs image and app, for example {image: \"shop:1.0\", app: \"mail:app\"}" $key) }}
  {{- end }}
  {{- if and $worker.keda.enabled (gt (len $key) 47) }}
    {{- fail (printf "the name of workers.%s is too long for KEDA, which adds a prefix; expected at most 47 characters" $key) }}
  {{- end }}
  {{- if gt (int $worker.keda.minReplicas) (int $worker.keda.maxReplicas) }}
    {{- fail (printf "workers.%s.keda.minReplicas is greater than maxReplicas" $key) }}
  {{- end }}
{{- end }}

{{- /* `lookup` finds nothing under `helm template`. A new node then checks the number of replicas itself. */}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
  {{- if regexMatch (printf "^%s(-g[0-9]+)?$" $name) .metadata.name }}
    {{- $number := trimPrefix $name .metadata.name | trimPrefix "-g" | default "0" }}
    {{- $members := "" }}
    {{- range (first .spec.template.spec.containers).env }}
      {{- if eq .name "RAFTQ_CLUSTER" }}{{ $members = .value }}{{ end }}
    {{- end }}
    {{- $founded := len (splitList "," $members) }}
    {{- $claim := (first .spec.volumeClaimTemplates).spec }}
    {{- /* Kubernetes may store a size in another unit, so only sizes with the same unit are compared. */}}
    {{- $size := $claim.resources.requests.storage }}
    {{- $usesCertManager := false }}
    {{- range .spec.template.spec.volumes }}
      {{- if eq .name "credentials" }}{{ $usesCertManager = hasKey . "projected" }}{{ end }}
    {{- end }}
    {{- $stopsAtOnce := has "sleep" (dig "lifecycle" "preStop" "exec" "command" list (first .spec.template.spec.containers)) }}
    {{- if has $number $retired }}
    {{- else if not (has $number (append $extra "0")) }}
      {{- fail (printf "group %s is running but is not in extraGroups, so its tasks would be stranded; run `raftq group drain %s` and `raftq group retire %s`, and then add it to retiredGroups" $number $number $number) }}
    {{- else if ne $founded $replicas }}
      {{- fail (printf "replicas is %d, but %s has %d members, and that cannot change; to resize it, restore a backup into a new release" $replicas .metadata.name $founded) }}
    {{- else if ne (dig "storageClassName" "" $claim) $.Values.storage.className }}
      {{- fail (printf "storage.className is %q, but %s was created with %q, and Kubernetes cannot change that" $.Values.storage.className .metadata.name (dig "storageClassName" "" $claim)) }}
    {{- else if and (ne $size $.Values.storage.size) (eq (trimAll "0123456789" $size) (trimAll "0123456789" $.Values.storage.size)) }}
      {{- fail (printf "storage.size is %s, but %s was created with %s, and Kubernetes cannot change that; set it back, and edit each PersistentVolumeClaim instead" $.Values.storage.size .metadata.name $size) }}
    {{- else if and (ne $usesCertManager $.Values.tls.certManager.enabled) (not (has $number (toStrings $.Values.maintenance))) }}
      {{- fail (printf "tls.certManager.enabled has changed, and nodes with different CAs cannot connect during a rolling update; put group %s into maintenance for this change" $number) }}
    {{- else if and $stopsAtOnce (gt $replicas 1) (eq (int (dig "status" "readyReplicas" 0 .)) (add1 (div $replicas 2))) (not (has $number (toStrings $.Values.maintenance))) }}
      {{- fail (printf "a pod of %s is not ready, and this upgrade could end the quorum, because pods of the installed chart do not wait for each other; repair that pod first, with the installed chart or `helm rollback` if it needs other values" .metadata.name) }}
    {{- end }}
  {{- else if eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name }}
    {{- if eq (first .spec.template.spec.containers).name "raftqd" }}
      {{- fail (printf "the name would change from %s to %s, which starts a new cluster with empty volumes; set fullnameOverride back" .metadata.name $name) }}
    {{- end }}
  {{- end }}
{{- end }}
