{{/* The prefix of all object names. Its limit leaves room for the longest suffix. */}}
{{- define "boomerang.name" -}}
{{- $name := .Release.Name -}}
{{- if not (contains "boomerang" $name) }}{{ $name = print $name "-boomerang" }}{{ end -}}
{{- if gt (len $name) 40 -}}
{{- fail (printf "the name %q is longer than 40 characters; use a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* The suffix of the DNS names of Services. */}}
{{- define "boomerang.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS name of the client Service. */}}
{{- define "boomerang.host" -}}
{{ include "boomerang.name" . }}.{{ include "boomerang.domain" . }}
{{- end }}

{{/* The DNS name of the headless Service, under which each node has its own name. */}}
{{- define "boomerang.nodesDomain" -}}
{{ include "boomerang.name" . }}-nodes.{{ include "boomerang.domain" . }}
{{- end }}

{{/* The DNS names of the bundled etcd's members, separated by spaces. */}}
{{- define "boomerang.etcdHosts" -}}
{{- $etcd := print (include "boomerang.name" .) "-etcd" -}}
{{- range $index := until 3 -}}
{{ if $index }} {{ end }}{{ $etcd }}-{{ $index }}.{{ $etcd }}.{{ include "boomerang.domain" $ }}
{{- end -}}
{{- end }}

{{/* The name of a Secret. Arguments: the root context, and a key of $existing. */}}
{{- define "boomerang.secret" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $existing := dict "credentials" $values.credentials "tls" $values.tls "peer-tls" $values.peerTls
    "etcd-tls" $values.etcd "worker" $values.worker -}}
{{- $generated := print (include "boomerang.name" $root) "-" (last .) -}}
{{- (get $existing (last .)).existingSecret | default $generated | quote -}}
{{- end }}

{{/* Arguments: the root context and a component. */}}
{{- define "boomerang.selector" -}}
app.kubernetes.io/name: boomerang
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Object metadata, with the labels last. Arguments: root context, name suffix, component. */}}
{{- define "boomerang.metadata" -}}
name: {{ include "boomerang.name" (first .) }}{{ index . 1 }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "boomerang.selector" . | nindent 2 }}
{{- end }}

{{/* Pod settings. Arguments: the root context, the component's values, and the component. */}}
{{- define "boomerang.pod" -}}
{{- $root := first . -}}
{{- $createsJobs := and (eq (last .) "worker") (ne $root.Values.worker.jobNamespace "") -}}
automountServiceAccountToken: {{ $createsJobs }}
# The variables for Services would start with BOOMERANG_, like the settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson $root.Values.imagePullSecrets }}
{{- range $key, $value := pick (index . 1) "priorityClassName" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
topologySpreadConstraints:
  {{- $spread := $root.Values.spread }}
  {{- range $key, $action := dict "kubernetes.io/hostname" $spread.hosts
      "topology.kubernetes.io/zone" $spread.zones }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: {{ has (last $) (list "server" "etcd") | ternary $action "ScheduleAnyway" }}
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels:
        {{- include "boomerang.selector" $ | nindent 8 }}
  {{- end }}
{{- end }}

{{/* Container settings. Arguments: the root context and the component's values. */}}
{{- define "boomerang.container" -}}
{{- $image := (last .).image -}}
image: "{{ $image.repository }}:{{ $image.tag | default (first .).Chart.AppVersion }}"
imagePullPolicy: {{ (first .).Values.imagePullPolicy }}
resources: {{ toJson (last .).resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A claim template. It has no labels, because it can never be changed. */}}
{{- define "boomerang.claim" -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .className }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests: {storage: {{ .size }}}
{{- end }}

{{/* A volume with some keys of a Secret. Arguments: the volume, the Secret, then the keys. */}}
{{- define "boomerang.secretVolume" -}}
- name: {{ first . }}
  secret:
    secretName: {{ index . 1 }}
    defaultMode: 0440
    items:
      {{- range slice . 2 }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
{{- end }}

{{/* Variables with which boomtool logs in as admin. It needs the volume `tls`. */}}
{{- define "boomerang.adminEnv" -}}
- {name: BOOMERANG_ADDR, value: "{{ include "boomerang.host" . }}:9973"}
- {name: BOOMERANG_CA, value: /etc/boomerang/tls/ca.crt}
- name: BOOMERANG_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ include "boomerang.secret" (list . "credentials") }}
      key: admin-password
{{- end }}

{{/* A flat map as TOML. The built-in toToml would write integers as floats. */}}
{{- define "boomerang.toml" -}}
{{- range $key, $value := . -}}
{{ $key }} = {{ toJson $value }}
{{ end -}}
{{- end }}
