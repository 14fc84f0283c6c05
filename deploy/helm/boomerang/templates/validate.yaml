{{- /* Checks that values.schema.json cannot express, or not with a clear message. */}}
{{- $replicas := int .Values.replicas }}
{{- if eq $replicas 2 }}
{{- fail "replicas: two nodes lose their quorum when either one stops; use 1, or 3 or more" }}
{{- end }}

{{- /* A drained node is not ready, so a ready one still has replicas. */}}
{{- $name := include "boomerang.name" . }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- range $id := untilStep (dig "spec" "replicas" 0 $installed | int) $replicas -1 }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (print $name "-" $id) }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (gt $id $replicas) (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "replicas: node %d is still in use; run 'boomtool cluster drain %d', and wait until its pod is not ready" $id $id) }}
{{- end }}
{{- end }}
{{- end }}

{{- range $prefix, $config := dict "config" .Values.config "worker.config" .Values.worker.config }}
{{- range $key, $_ := $config }}
{{- if regexMatch "(password|secret|secrets-key|token)$" $key }}
{{- fail (printf "%s.%s: would be stored in a ConfigMap; pass it in `env` with a secretKeyRef" $prefix $key) }}
{{- end }}
{{- if regexMatch "^(node-id|data-dir|cluster|advertise-host|zone|log|log-format|peers|etcd.*|peer-.*|(tcp|http)-addr|tls-(cert|key)|backup-.*|server|client|ca|kubernetes|shutdown-timeout)$" $key }}
{{- fail (printf "%s.%s: cannot be set here; use the chart's own value for it, or else `env`" $prefix $key) }}
{{- end }}
{{- end }}
{{- end }}

{{- if and .Values.tls.existingSecret .Values.tls.extraHosts }}
{{- fail "tls.extraHosts: has no effect with tls.existingSecret; add the names to that certificate" }}
{{- end }}

{{- with .Values.externalEtcd }}
{{- if or .caSecret .clientSecret .userSecret }}
{{- if or (not .endpoints) (contains "http://" (join "," .endpoints)) }}
{{- fail "externalEtcd: caSecret, clientSecret and userSecret require https:// endpoints" }}
{{- end }}
{{- end }}
{{- end }}

{{- with .Values.backup }}
{{- if and .to (not (hasPrefix "s3://" .to)) }}
{{- fail "backup.to: must be s3://BUCKET/PREFIX, because the nodes share no directory" }}
{{- end }}
{{- if and .restoreFrom (ne $replicas 1) }}
{{- fail "backup.restoreFrom: requires replicas=1; after the restore, unset it and add nodes" }}
{{- end }}
{{- end }}

{{- with .Values.worker }}
{{- if and .enabled (not (or (get .config "allow-command") (get .config "allow-shell") .jobNamespace)) }}
{{- fail "worker.config: the workers would reject every job; set allow-command or allow-shell" }}
{{- end }}
{{- if ne (empty .jobNamespace) (empty (get .config "allow-image")) }}
{{- fail "worker.jobNamespace and worker.config.allow-image: set both or neither" }}
{{- end }}
{{- if eq .jobNamespace $.Release.Namespace }}
{{- fail "worker.jobNamespace: a Job could mount this release's Secrets; use another namespace" }}
{{- end }}
{{- if and (hasKey .config "memory-mib") (not .jobNamespace) }}
{{- fail "worker.config.memory-mib: requires worker.jobNamespace; set worker.resources instead" }}
{{- end }}
{{- end }}
