{{- /*
Generated Secrets. An upgrade reuses the installed data. Like the volumes, they outlive the release,
because the stored data is unusable without the secrets key.
*/}}

{{- /* Arguments: the root context, the name suffix, and the data for a new Secret. */}}
{{- define "boomerang.randomSecret" }}
{{- $root := first . }}
{{- $name := print (include "boomerang.name" $root) (index . 1) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "boomerang.metadata" (list $root (index . 1) "secret") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
# Keeps a tool that renders the chart without `lookup` from overwriting the data.
immutable: true
data: {{ (lookup "v1" "Secret" $root.Release.Namespace $name).data | default (last .) | toJson }}
{{- end }}

{{- /*
A certificate with its own CA. It is reissued by the same CA if its hosts change.
Arguments: the root context, the name suffix, and the hosts.
*/}}
{{- define "boomerang.certificateSecret" }}
{{- $root := first . }}
{{- $name := print (include "boomerang.name" $root) (index . 1) }}
{{- $hosts := join "," (last .) }}
{{- $installed := lookup "v1" "Secret" $root.Release.Namespace $name }}
{{- $data := $installed.data | default dict }}
{{- if not $data }}
  {{- $ca := genCA (print $name "-ca") 7300 }}
  {{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
{{- if ne $hosts (dig "metadata" "annotations" "boomerang/hosts" "" $installed) }}
  {{- $ca := buildCustomCert (get $data "ca.crt") (get $data "ca.key") }}
  {{- $leaf := genSignedCert $name nil (last .) 3650 $ca }}
  {{- $data = merge (dict "tls.crt" (b64enc $leaf.Cert) "tls.key" (b64enc $leaf.Key)) $data }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  {{- include "boomerang.metadata" (list $root (index . 1) "secret") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    boomerang/hosts: {{ quote $hosts }}
data: {{ toJson $data }}
{{- end }}

{{- if not .Values.credentials.existingSecret }}
{{- $key := randBytes 32 | sha256sum }}
{{- $data := dict "admin-password" (randAlphaNum 32 | b64enc) "secrets-key" (b64enc $key) }}
{{- include "boomerang.randomSecret" (list . "-credentials" $data) }}
{{- end }}

{{- if and .Values.worker.enabled (not .Values.worker.existingSecret) }}
{{- $data := dict "password" (randAlphaNum 32 | b64enc) }}
{{- include "boomerang.randomSecret" (list . "-worker" $data) }}
{{- end }}

{{- /* The wildcard covers nodes that are added later. Clients also connect to single nodes. */}}
{{- $nodes := print "*." (include "boomerang.nodesDomain" .) }}
{{- if not .Values.tls.existingSecret }}
{{- $name := include "boomerang.name" . }}
{{- $qualified := print $name "." .Release.Namespace }}
{{- $hosts := list (include "boomerang.host" .) $nodes $name $qualified (print $qualified ".svc") }}
{{- $hosts = concat $hosts (list "localhost") .Values.tls.extraHosts }}
{{- include "boomerang.certificateSecret" (list . "-tls" $hosts) }}
{{- end }}

{{- if not .Values.peerTls.existingSecret }}
{{- include "boomerang.certificateSecret" (list . "-peer-tls" (list $nodes)) }}
{{- end }}

{{- /* No wildcard: etcd would then need reverse DNS to verify its peers. */}}
{{- if not (or .Values.externalEtcd.endpoints .Values.etcd.existingSecret) }}
{{- $hosts := include "boomerang.etcdHosts" . | splitList " " | concat list }}
{{- include "boomerang.certificateSecret" (list . "-etcd-tls" $hosts) }}
{{- end }}
