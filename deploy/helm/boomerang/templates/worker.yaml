{{- /* Registers the workers' client, so that the workers never see the admin password. */}}
{{- define "boomerang.workerClientPod" -}}
metadata:
  labels:
    {{- include "boomerang.selector" (list . "worker-client") | nindent 4 }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "boomerang.pod" (list . .Values "worker-client") | nindent 2 }}
  restartPolicy: OnFailure
  containers:
    - name: boomtool
      {{- $resources := dict "requests" (dict "cpu" "50m") "limits" (dict "memory" "128Mi") }}
      {{- include "boomerang.container" (list . (dict "image" .Values.image "resources" $resources)) | nindent 6 }}
      env:
        {{- include "boomerang.adminEnv" . | nindent 8 }}
        - name: ROLE
          value: {{ print "worker@" (.Values.worker.config.namespace | default "default") | quote }}
        - name: PASSWORD
          valueFrom:
            secretKeyRef: {name: {{ include "boomerang.secret" (list . "worker") }}, key: password}
      command:
        - sh
        - -c
        - |
          until printf '%s\n' "$PASSWORD" |
              boomtool client add helm-worker --role "$ROLE" --new-password -
          do sleep 2; done
      volumeMounts:
        - {name: tls, mountPath: /etc/boomerang/tls}
  volumes:
    {{- include "boomerang.secretVolume" (list "tls" (include "boomerang.secret" (list . "tls")) "ca.crt") | nindent 4 }}
{{- end }}

{{- if .Values.worker.enabled }}
{{- $worker := .Values.worker }}
{{- $config := dict "server" (list (print (include "boomerang.host" .) ":9973"))
    "ca" "/etc/boomerang/tls/ca.crt" "client" "helm-worker"
    "shutdown-timeout" (print (int $worker.shutdownSeconds) "s") }}
{{- with $worker.jobNamespace }}{{ $_ := set $config "kubernetes" . }}{{ end }}
{{- $toml := include "boomerang.toml" (merge $config $worker.config) }}
{{- $clientPod := include "boomerang.workerClientPod" . }}
# Not a hook: 'helm install --wait' runs hooks only after the workers are ready. A Job cannot be
# changed, so its name has a hash of its pod.
apiVersion: batch/v1
kind: Job
metadata:
  {{- $suffix := print "-worker-client-" (sha256sum $clientPod | trunc 8) }}
  {{- include "boomerang.metadata" (list . $suffix "worker-client") | nindent 2 }}
spec:
  template:
    {{- $clientPod | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "boomerang.metadata" (list . "-worker" "worker") | nindent 2 }}
data:
  worker.toml: |
    {{- trim $toml | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "boomerang.metadata" (list . "-worker" "worker") | nindent 2 }}
spec:
  replicas: {{ $worker.replicas }}
  selector:
    matchLabels:
      {{- include "boomerang.selector" (list . "worker") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "boomerang.selector" (list . "worker") | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $toml)) $worker.podAnnotations | toJson }}
    spec:
      {{- include "boomerang.pod" (list . $worker "worker") | nindent 6 }}
      {{- if $worker.jobNamespace }}
      serviceAccountName: {{ include "boomerang.name" . }}-worker
      {{- end }}
      # Leaves time to stop and requeue the jobs that did not finish.
      terminationGracePeriodSeconds: {{ add $worker.shutdownSeconds 20 }}
      containers:
        - name: worker
          {{- include "boomerang.container" (list . $worker) | nindent 10 }}
          command: [boomerang-worker]
          env:
            - {name: BOOMERANG_WORKER_CONFIG, value: /etc/boomerang/config/worker.toml}
            - {name: BOOMERANG_WORKER_HEALTH_FILE, value: /tmp/boomerang-worker.health}
            - {name: BOOMERANG_WORKER_LOG_FORMAT, value: {{ .Values.logFormat }}}
            {{- if not (hasKey $worker.config "memory-mib") }}
            - name: BOOMERANG_WORKER_MEMORY_MIB
              valueFrom:
                resourceFieldRef: {resource: limits.memory, divisor: 1Mi}
            {{- end }}
            - name: BOOMERANG_WORKER_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "boomerang.secret" (list . "worker") }}
                  key: password
            {{- range $worker.env }}
            - {{ toJson . }}
            {{- end }}
          # No liveness probe: the check also fails while the cluster is down.
          readinessProbe:
            exec:
              command: [boomerang-worker, --check-health]
            timeoutSeconds: 5
          volumeMounts:
            - {name: config, mountPath: /etc/boomerang/config}
            - {name: tls, mountPath: /etc/boomerang/tls}
            - {name: data, mountPath: /var/lib/boomerang-worker}
            - {name: tmp, mountPath: /tmp}
            {{- range $worker.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ include "boomerang.name" . }}-worker}
        {{- include "boomerang.secretVolume" (list "tls" (include "boomerang.secret" (list . "tls")) "ca.crt") | nindent 8 }}
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- range $worker.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- if $worker.jobNamespace }}
{{- $account := print (include "boomerang.name" .) "-worker" }}
{{- /* Releases with the same name in different namespaces may share the Jobs' namespace. */}}
{{- $role := print .Release.Namespace "." $account }}
{{- $labels := include "boomerang.selector" (list . "worker") | fromYaml }}
{{- $metadata := dict "name" $role "namespace" $worker.jobNamespace "labels" $labels }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "boomerang.metadata" (list . "-worker" "worker") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [create, patch, deletecollection]}
  - {apiGroups: [""], resources: [pods], verbs: [list, deletecollection]}
  - {apiGroups: [""], resources: [pods/log], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
{{- end }}
