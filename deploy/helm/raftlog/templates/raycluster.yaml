{{- include "raftlog.checkRelease" . -}}
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: {{ include "raftlog.name" . }}
  {{- include "raftlog.metadata" (dict "root" . "annotations" (dict "raftlog/digest" (include "raftlog.digest" .))) | nindent 2 }}
spec:
  {{- include "raftlog.clusterSpec" . }}

{{- define "raftlog.clusterSpec" }}
  {{- $name := include "raftlog.name" . }}
  rayVersion: {{ .Values.rayVersion | quote }}
  enableInTreeAutoscaling: {{ include "raftlog.autoscaling" . | empty | not }}
  {{- if include "raftlog.autoscaling" . }}
  {{- $options := deepCopy (.Values.autoscalerOptions | default dict) }}
  {{- $context := include "raftlog.merged" (list (dict "root" . "group" $options) "securityContext") | fromJson }}
  autoscalerOptions:
    {{- toYaml (set $options "securityContext" $context) | nindent 4 }}
  {{- end }}
  authOptions:
    mode: token
  {{- if eq .Values.head.faultTolerance "redis" }}
  gcsFaultToleranceOptions:
    redisAddress: {{ $name }}-redis:6379
    redisPassword:
      valueFrom:
        secretKeyRef: { name: {{ $name }}-redis, key: password }
  {{- else if eq .Values.head.faultTolerance "rocksdb" }}
  gcsFaultToleranceOptions:
    backend: rocksdb
    storage:
      size: {{ .Values.head.storage.size }}
      {{- with .Values.head.storage.className }}
      storageClassName: {{ . | quote }}
      {{- end }}
  {{- end }}
  headGroupSpec:
    rayStartParams: {{ include "raftlog.strings" .Values.head.rayStartParams }}
    template:
      {{- include "raftlog.podTemplate" (dict "root" . "role" "head" "group" .Values.head) | nindent 6 }}
  # KubeRay cannot give each pod of a group its own volume, so each broker is a group of one pod.
  workerGroupSpecs:
    {{- range $number := until (int .Values.brokers.count) }}
    - groupName: broker-{{ $number }}
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: { raftlog/role: broker }
      rayStartParams: {{ include "raftlog.strings" $.Values.brokers.rayStartParams }}
      template:
        {{- $claim := printf "%s-data-%d" $name $number }}
        {{- include "raftlog.podTemplate" (dict "root" $ "role" "broker" "group" $.Values.brokers "claim" $claim) | nindent 8 }}
    {{- end }}
    {{- range $groupName, $group := .Values.workerGroups }}
    {{- if or (regexMatch "^(headgroup|broker-[0-9]+)$" $groupName) (hasKey ($group.labels | default dict) "raftlog/role") }}
      {{- fail (printf "workerGroups.%s: the names headgroup and broker-N and the label raftlog/role are reserved for the chart" $groupName) }}
    {{- end }}
    {{- if not (regexMatch "^[A-Za-z0-9]([-.A-Za-z0-9]*[A-Za-z0-9])?$" $groupName) }}
      {{- fail (printf "a worker group's name becomes part of its pods' names, so it must be letters and digits with hyphens or dots between them, got %q" $groupName) }}
    {{- end }}
    {{- if gt (int $group.minReplicas) (int $group.maxReplicas) }}
      {{- fail (printf "workerGroups.%s: minReplicas must not be greater than maxReplicas" $groupName) }}
    {{- end }}
    - groupName: {{ $groupName | quote }}
      {{- /* In a group that can change its size, this field belongs to Ray's autoscaler. */}}
      {{- if eq (int $group.minReplicas) (int $group.maxReplicas) }}
      replicas: {{ int $group.minReplicas }}
      {{- end }}
      minReplicas: {{ int $group.minReplicas }}
      maxReplicas: {{ int $group.maxReplicas }}
      {{- with $group.labels }}
      labels: {{ include "raftlog.strings" . }}
      {{- end }}
      rayStartParams: {{ include "raftlog.strings" $group.rayStartParams }}
      template:
        {{- include "raftlog.podTemplate" (dict "root" $ "role" "worker" "group" $group) | nindent 8 }}
    {{- end }}
{{- end }}
