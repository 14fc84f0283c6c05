{{- $name := include "boomerang.name" . }}
{{- $external := .Values.externalEtcd }}

{{- /* Pods depend on `replicas` only if it is 1, so other scaling restarts no pod. */}}
{{- $config := dict "tcp-addr" "0.0.0.0:9973" "http-addr" "0.0.0.0:9974" "peer-addr" "0.0.0.0:9975"
    "tls-cert" "/etc/boomerang/tls/tls.crt" "tls-key" "/etc/boomerang/tls/tls.key"
    "peer-cert" "/etc/boomerang/peer-tls/tls.crt" "peer-key" "/etc/boomerang/peer-tls/tls.key"
    "peer-ca" "/etc/boomerang/peer-tls/ca.crt" "revoked-certs" "/etc/boomerang/config/revoked.pem" }}
{{- if eq (int .Values.replicas) 1 }}
  {{- $_ := set $config "bootstrap-expect" 1 }}
{{- end }}
{{- with .Values.trustedProxies }}
  {{- $_ := set $config "trusted-proxies" (join "," .) }}
{{- end }}
{{- if .Values.backup.to }}
  {{- range $key, $value := pick .Values.backup "to" "interval" "keep" }}
    {{- $_ := set $config (print "backup-" $key) $value }}
  {{- end }}
  {{- with .Values.backup.encryptTo }}
    {{- $_ := set $config "backup-encrypt-to" (join "," .) }}
  {{- end }}
{{- end }}

{{- /* Volumes under /etc/boomerang: each has a Secret, and the keys to mount. */}}
{{- $certificate := list "tls.crt" "tls.key" "ca.crt" }}
{{- $secrets := dict "tls" (prepend $certificate (include "boomerang.secret" (list . "tls")))
    "peer-tls" (prepend $certificate (include "boomerang.secret" (list . "peer-tls"))) }}
{{- $endpoints := $external.endpoints }}
{{- $etcdCa := $external.caSecret | default nil | quote }}
{{- $etcdClient := $external.clientSecret | default nil | quote }}
{{- if not $endpoints }}
  {{- range include "boomerang.etcdHosts" . | splitList " " }}
    {{- $endpoints = append $endpoints (printf "https://%s:2379" .) }}
  {{- end }}
  {{- $etcdCa = include "boomerang.secret" (list . "etcd-tls") }}
  {{- $etcdClient = $etcdCa }}
{{- end }}
{{- $_ := set $config "etcd" (join "," $endpoints) }}
{{- with $etcdCa }}
  {{- $_ := set $secrets "etcd-ca" (list . "ca.crt") }}
  {{- $_ := set $config "etcd-ca" "/etc/boomerang/etcd-ca/ca.crt" }}
{{- end }}
{{- with $etcdClient }}
  {{- $_ := set $secrets "etcd-client" (list . "tls.crt" "tls.key") }}
  {{- $_ := set $config "etcd-cert" "/etc/boomerang/etcd-client/tls.crt" }}
  {{- $_ := set $config "etcd-key" "/etc/boomerang/etcd-client/tls.key" }}
{{- end }}
{{- $toml := include "boomerang.toml" (merge $config .Values.config) }}

{{- /* What the server shares with the container that restores a backup. */}}
{{- define "boomerang.serverEnv" -}}
{{- with .Values.backup.credentialsSecret -}}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{ end -}}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  - name: BOOMERANG_NODE_ID
    valueFrom:
      fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
  - name: BOOMERANG_ZONE
    valueFrom:
      fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
  - name: BOOMERANG_ADVERTISE_HOST
    value: $(POD_NAME).{{ include "boomerang.nodesDomain" . }}
  - name: BOOMERANG_CLUSTER
    {{- $cluster := print .Release.Namespace "." (include "boomerang.name" .) }}
    value: {{ .Values.clusterName | default $cluster | quote }}
  - {name: BOOMERANG_CONFIG, value: /etc/boomerang/config/node.toml}
  # Below the mount point, so that it can be renamed.
  - {name: BOOMERANG_DATA_DIR, value: /var/lib/boomerang/data}
  - {name: BOOMERANG_LOG_FORMAT, value: {{ .Values.logFormat }}}
  {{- include "boomerang.adminEnv" . | nindent 2 }}
  - {name: BOOMERANG_ADMIN_PASSWORD, value: $(BOOMERANG_PASSWORD)}
  - name: BOOMERANG_SECRETS_KEY
    valueFrom:
      secretKeyRef:
        name: {{ include "boomerang.secret" (list . "credentials") }}
        key: secrets-key
  {{- with .Values.externalEtcd.userSecret }}
  - name: BOOMERANG_ETCD_USER
    valueFrom:
      secretKeyRef: {name: {{ quote . }}, key: username}
  - name: BOOMERANG_ETCD_PASSWORD
    valueFrom:
      secretKeyRef: {name: {{ quote . }}, key: password}
  {{- end }}
  {{- range .Values.env }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "boomerang.metadata" (list . "" "server") | nindent 2 }}
data:
  node.toml: |
    {{- trim $toml | nindent 4 }}
  revoked.pem: {{ toJson .Values.revokedCerts }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "boomerang.metadata" (list . "" "server") | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "boomerang.metadata" (list . "" "server") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "boomerang.selector" (list . "server") | nindent 4 }}
  ports:
    - {name: tcp, port: 9973}
    - {name: https, port: 9974}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "boomerang.metadata" (list . "-nodes" "nodes") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "boomerang.selector" (list . "server") | nindent 4 }}
  ports:
    - {name: tcp, port: 9973}
    - {name: https, port: 9974}
    - {name: peer, port: 9975}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "boomerang.metadata" (list . "" "server") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "boomerang.selector" (list . "server") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "boomerang.metadata" (list . "" "server") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # A pod's ordinal is its node ID.
  ordinals: {start: 1}
  # No node is ready until a quorum runs. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "boomerang.selector" (list . "server") | nindent 6 }}
  volumeClaimTemplates:
    {{- include "boomerang.claim" .Values.storage | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "boomerang.selector" (list . "server") | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $toml)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "boomerang.pod" (list . .Values "server") | nindent 6 }}
      serviceAccountName: {{ $name }}
      # The server ends itself at most 60 seconds after SIGTERM.
      terminationGracePeriodSeconds: {{ add .Values.stopDelaySeconds .Values.stopWaitSeconds 70 }}
      {{- with .Values.backup.restoreFrom }}
      initContainers:
        - name: restore
          {{- include "boomerang.container" (list $ $.Values) | nindent 10 }}
          {{- include "boomerang.serverEnv" $ | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              data=$BOOMERANG_DATA_DIR
              if [ -e "$data" ]; then echo "$data exists, skipping the restore"; exit; fi
              rm -rf "$data.restoring"
              export BOOMERANG_NEW_ADMIN_PASSWORD="$BOOMERANG_PASSWORD"
              {{- if $.Values.backup.privateKeySecret }}
              export BOOMERANG_PRIVATE_KEY_FILE=/etc/boomerang/backup-key/private-key
              {{- end }}
              boomerang restore --from "$1" --data-dir "$data.restoring"
              mv "$data.restoring" "$data"
            - restore
            - {{ quote . }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/boomerang}
            - {name: config, mountPath: /etc/boomerang/config}
            {{- if $.Values.backup.privateKeySecret }}
            - {name: backup-key, mountPath: /etc/boomerang/backup-key}
            {{- end }}
            {{- range $.Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      {{- end }}
      containers:
        - name: boomerang
          {{- include "boomerang.container" (list . .Values) | nindent 10 }}
          {{- include "boomerang.serverEnv" . | nindent 10 }}
          command: [boomerang, serve]
          ports:
            - {name: tcp, containerPort: 9973}
            - {name: https, containerPort: 9974}
            - {name: peer, containerPort: 9975}
          # /healthz succeeds while the node waits for etcd or a quorum, which no restart would fix.
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          {{- if gt (int .Values.replicas) 1 }}
          lifecycle:
            preStop:
              exec:
                command:
                  - timeout
                  - {{ add .Values.stopDelaySeconds .Values.stopWaitSeconds | quote }}
                  - sh
                  - -c
                  - |
                    # The nodes' Service lists even a terminating pod, so its name resolves until the
                    # release is deleted. The second lookup and the repetition rule out a DNS outage.
                    is_uninstalled() {
                      for _ in 1 2 3; do
                        ! getent hosts {{ include "boomerang.nodesDomain" . }} || return 1
                        getent hosts kubernetes.default.svc.{{ .Values.clusterDomain }} || return 1
                        sleep 1
                      done >/dev/null
                    }
                    # Proxies keep sending connections until they learn that the pod is terminating.
                    sleep {{ int .Values.stopDelaySeconds }}
                    # Kubernetes stops the next pod once the previous one is ready, but a ready node
                    # may still be catching up.
                    until boomtool cluster ok-to-stop "$BOOMERANG_NODE_ID" || is_uninstalled; do
                      sleep 2
                    done
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/boomerang}
            - {name: config, mountPath: /etc/boomerang/config}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/boomerang/{{ $volume }}}
            {{- end }}
            {{- range .Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- range $volume, $source := $secrets }}
        {{- include "boomerang.secretVolume" (prepend $source $volume) | nindent 8 }}
        {{- end }}
        {{- if and .Values.backup.restoreFrom .Values.backup.privateKeySecret }}
        {{- include "boomerang.secretVolume" (list "backup-key" (quote .Values.backup.privateKeySecret) "private-key") | nindent 8 }}
        {{- end }}
        {{- range .Values.volumes }}
        - {{ toJson . }}
        {{- end }}
