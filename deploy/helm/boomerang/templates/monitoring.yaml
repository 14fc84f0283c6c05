{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "boomerang.metadata" (list . "" "monitoring") | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "boomerang.selector" (list . "nodes") | nindent 6 }}
  endpoints:
    - port: https
      scheme: https
      interval: 15s
      # Otherwise the pod's namespace replaces the label that names a Boomerang namespace.
      honorLabels: true
      {{- with .Values.serviceMonitor.keySecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: api-key}
      {{- end }}
      tlsConfig:
        serverName: {{ include "boomerang.host" . }}
        ca:
          secret: {name: {{ include "boomerang.secret" (list . "tls") }}, key: ca.crt}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote .Values.serviceMonitor.job }}}
        # Unlike its address, a pod's name survives a restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}

{{- /* The entries of files/ are symbolic links, which 'helm package' resolves. */}}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "boomerang.metadata" (list . "" "monitoring") | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}

{{- if .Values.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "boomerang.metadata" (list . "-dashboards" "monitoring") | nindent 2 }}
    {{- with .Values.dashboards.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  {{- /* The sidecar writes the files of all ConfigMaps to one directory, hence the prefix. */}}
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  boomerang-{{ base $path }}: {{ $.Files.Get $path | toJson }}
  {{- end }}
{{- end }}
