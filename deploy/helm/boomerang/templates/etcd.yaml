{{- if not .Values.externalEtcd.endpoints }}
{{- $name := print (include "boomerang.name" .) "-etcd" }}
{{- $host := print "$(POD_NAME)." $name "." (include "boomerang.domain" .) }}
{{- $members := list }}
{{- range $index, $member := include "boomerang.etcdHosts" . | splitList " " }}
  {{- $members = append $members (printf "%s-%d=https://%s:2380" $name $index $member) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  {{- include "boomerang.metadata" (list . "-etcd" "etcd") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "boomerang.selector" (list . "etcd") | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "boomerang.metadata" (list . "-etcd" "etcd") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "boomerang.selector" (list . "etcd") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "boomerang.metadata" (list . "-etcd" "etcd") | nindent 2 }}
spec:
  replicas: 3
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "boomerang.selector" (list . "etcd") | nindent 6 }}
  volumeClaimTemplates:
    {{- include "boomerang.claim" .Values.etcd.storage | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "boomerang.selector" (list . "etcd") | nindent 8 }}
      annotations: {{ toJson .Values.etcd.podAnnotations }}
    spec:
      {{- include "boomerang.pod" (list . .Values.etcd "etcd") | nindent 6 }}
      containers:
        - name: etcd
          {{- include "boomerang.container" (list . .Values.etcd) | nindent 10 }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          command:
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --initial-cluster={{ join "," $members }}
            - --initial-advertise-peer-urls=https://{{ $host }}:2380
            - --advertise-client-urls=https://{{ $host }}:2379
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --auto-compaction-retention=1h
            {{- range list "" "peer-" }}
            - --{{ . }}client-cert-auth
            - --{{ . }}cert-file=/etc/etcd/tls.crt
            - --{{ . }}key-file=/etc/etcd/tls.key
            - --{{ . }}trusted-ca-file=/etc/etcd/ca.crt
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # /health requires a quorum, so it is no liveness probe.
          readinessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tls, mountPath: /etc/etcd}
      volumes:
        {{- $secret := include "boomerang.secret" (list . "etcd-tls") }}
        {{- include "boomerang.secretVolume" (list "tls" $secret "tls.crt" "tls.key" "ca.crt") | nindent 8 }}
{{- end }}
