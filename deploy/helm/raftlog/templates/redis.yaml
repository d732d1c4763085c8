{{- if eq .Values.head.faultTolerance "redis" }}
{{- $name := printf "%s-redis" (include "raftlog.name" .) }}
{{- $pod := dict "root" . "role" "redis" "group" (merge (pick .Values.head "nodeSelector" "tolerations") .Values.redis) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "raftlog.metadata" (dict "root" .) | nindent 2 }}
spec:
  selector: { app: {{ $name }} }
  ports:
    - { name: redis, port: 6379 }
---
# Redis holds the state of Ray's head, and no records. If it loses its data, Ray restarts, and the brokers recover from
# their volumes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "raftlog.metadata" (dict "root" .) | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: 1
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      {{- include "raftlog.podMetadata" $pod | nindent 6 }}
    spec:
      containers:
        - name: redis
          image: {{ .Values.redis.image }}
          imagePullPolicy: {{ .Values.redis.imagePullPolicy }}
          args: [--dir, /data, --appendonly, "yes", --requirepass, $(REDIS_PASSWORD)]
          env:
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: { name: {{ $name }}, key: password }
          securityContext: {{ include "raftlog.merged" (list $pod "securityContext") }}
          resources:
            {{- toYaml .Values.redis.resources | nindent 12 }}
          ports:
            - { name: redis, containerPort: 6379 }
          volumeMounts:
            - { name: data, mountPath: /data }
      {{- include "raftlog.podFields" $pod | nindent 6 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.head.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.head.storage.size }} }
{{- end }}
