{{/* The name of the RayCluster, with which the names of all other objects begin. */}}
{{- define "raftlog.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* An object's labels and annotations. The argument has the key root, and may have labels and annotations. */}}
{{- define "raftlog.metadata" -}}
{{- $own := dict "raftlog/release" (include "raftlog.name" .root) -}}
labels: {{ include "raftlog.strings" (merge $own (.labels | default dict) (.root.Values.commonLabels | default dict)) }}
{{- with merge (dict) (.annotations | default dict) (.root.Values.commonAnnotations | default dict) }}
annotations: {{ include "raftlog.strings" . }}
{{- end }}
{{- end }}

{{/*
A digest of everything that the Job of the phase "apply" depends on. A Job cannot be changed and runs only once, so the
digest is part of its name. A parent chart's global values are left out, because this chart does not use them.
*/}}
{{- define "raftlog.digest" -}}
{{- $program := (.Files.Glob "setup/*.py").AsConfig }}
{{- $job := include "raftlog.jobSpec" (dict "root" . "phase" "apply" "account" "" "files" "") }}
{{- list (omit .Values "global") .Chart.Version $program $job (include "raftlog.clusterSpec" .) | toJson | sha256sum | trunc 10 }}
{{- end }}

{{/* Where the head keeps Ray's state. KubeRay cannot change this for a running cluster. */}}
{{- define "raftlog.headState" -}}
{{- with .Values.head }}
{{- eq .faultTolerance "rocksdb" | ternary (list "rocksdb" .storage.size .storage.className | compact | join " ") .faultTolerance }}
{{- end }}
{{- end }}

{{- define "raftlog.userSecret" -}}
{{ .Values.user.existingSecret | default (printf "%s-user" (include "raftlog.name" .)) }}
{{- end }}

{{/* The options file that the values ask for. */}}
{{- define "raftlog.options" -}}
{{- $options := deepCopy (.Values.options | default dict) }}
{{- $config := $options.config | default dict }}
{{- range $key, $instead := dict "brokers" "brokers.count" "archive" "archive.url" "data_dir" "brokers.storage" "label_selector" "brokers.nodeSelector" "kafka_port" "kafka.enabled" "cluster" "another release name" }}
  {{- if hasKey $options $key }}{{ fail (printf "options.%s cannot be set in this chart; use %s" $key $instead) }}{{ end }}
{{- end }}
{{- range $key, $instead := dict "native_port" "native.port" "kafka_port" "kafka.enabled and kafka.port" "kafka_host" "kafka.enabled" "kafka_login" "kafka.enabled, which always requires logins" }}
  {{- if hasKey $config $key }}{{ fail (printf "options.config.%s cannot be set in this chart; use %s" $key $instead) }}{{ end }}
{{- end }}
{{- $allowed := list "replace_after" "brokers_per_node" "broker_cpus" "broker_memory" "config" }}
{{- range $key, $_ := $options }}
  {{- if not (has $key $allowed) }}
    {{- fail (printf "options may contain %s, got %q; broker settings belong under options.config" (join ", " $allowed) $key) }}
  {{- end }}
{{- end }}
{{- $_ := set $config "native_port" (int .Values.native.port) }}
{{- if .Values.kafka.enabled }}
  {{- if eq (int .Values.kafka.port) (int .Values.native.port) }}
    {{- fail (printf "kafka.port and native.port must differ, but both are %d" (int .Values.kafka.port)) }}
  {{- end }}
  {{- $_ := set $config "kafka_port" (int .Values.kafka.port) }}
  {{- $_ := set $config "kafka_host" "0.0.0.0" }}
{{- end }}
{{- with .Values.archive.url }}{{ $_ := set $options "archive" . }}{{ end }}
{{- $_ := set $options "config" $config }}
{{- $_ := set $options "data_dir" "/data/raftlog" }}
{{- $_ := set $options "label_selector" (dict "raftlog/role" "broker") }}
{{- toYaml $options }}
{{- end }}

{{/* A map as JSON, with every value turned into a string, as KubeRay requires of rayStartParams and labels. */}}
{{- define "raftlog.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}
  {{- if not (kindIs "invalid" $value) }}
    {{- $_ := set $strings $key (kindIs "string" $value | ternary $value (toJson $value)) }}
  {{- end }}
{{- end }}
{{- toJson $strings }}
{{- end }}

{{/* Not empty if one of the user's worker groups can change its size. */}}
{{- define "raftlog.autoscaling" -}}
{{- range .Values.workerGroups }}{{ if ne (int .minReplicas) (int .maxReplicas) }}true{{ end }}{{ end }}
{{- end }}

{{/* The major version of the raftlog that this chart runs. */}}
{{- define "raftlog.majorVersion" -}}
{{- splitList "." .Chart.AppVersion | first -}}
{{- end }}
