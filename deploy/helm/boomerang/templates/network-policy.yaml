{{- if .Values.networkPolicy.enabled }}
{{- $pods := dict }}
{{- range list "server" "etcd" "worker" "worker-client" }}
  {{- $labels := include "boomerang.selector" (list $ .) | fromYaml }}
  {{- $_ := set $pods . (dict "podSelector" (dict "matchLabels" $labels)) }}
{{- end }}
{{- $clients := list $pods.server $pods.worker (get $pods "worker-client") }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "boomerang.metadata" (list . "" "server") | nindent 2 }}
spec:
  {{- toYaml $pods.server | nindent 2 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9973}, {port: 9974}]
      from: {{ concat $clients .Values.networkPolicy.clients | toJson }}
    - ports: [{port: 9975}]
      from: [{{ toJson $pods.server }}]
{{- if not .Values.externalEtcd.endpoints }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "boomerang.metadata" (list . "-etcd" "etcd") | nindent 2 }}
spec:
  {{- toYaml $pods.etcd | nindent 2 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2380}]
      from: {{ list $pods.server $pods.etcd | toJson }}
{{- end }}
{{- if .Values.worker.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "boomerang.metadata" (list . "-worker" "worker") | nindent 2 }}
spec:
  {{- toYaml $pods.worker | nindent 2 }}
  policyTypes: [Ingress]
{{- end }}
{{- end }}
