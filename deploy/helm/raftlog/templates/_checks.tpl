{{/* Fails for values that concern the whole release, and that the schema cannot explain. */}}
{{- define "raftlog.checkRelease" -}}
{{- $name := include "raftlog.name" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) }}
  {{- fail (printf "the release name or fullnameOverride must begin with a letter, and have at most 40 lowercase letters, digits and hyphens, got %q" $name) }}
{{- end }}
{{- if not (pick .Values "podSecurityContext" "commonLabels" "fullnameOverride") }}
  {{- fail "the defaults of this chart are missing, because --reuse-values keeps those of the previous chart; use -f or --reset-then-reuse-values" }}
{{- end }}
{{- if eq (toString .Values.enabled) "false" }}
  {{- fail "enabled is false, which works only if a parent chart lists this chart with `condition: raftlog.enabled`" }}
{{- end }}
{{- include "raftlog.checkMetadata" (dict "prefix" "common" "labels" .Values.commonLabels "annotations" .Values.commonAnnotations) }}
{{- end }}

{{/* Fails for an invalid label. The argument is a list of the value's name and the labels. */}}
{{- define "raftlog.checkLabels" -}}
{{- $word := "[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?" }}
{{- range $key, $value := include "raftlog.strings" (last .) | fromJson }}
  {{- if not (and (regexMatch (printf "^([a-z0-9]([-.a-z0-9]*[a-z0-9])?/)?%s$" $word) $key) (regexMatch (printf "^(%s)?$" $word) $value)) }}
    {{- fail (printf "%s: a label's name and value must be at most 63 letters and digits with -, _ or . between them, got %q: %q" (first $) $key $value) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Fails for labels and annotations that are invalid, or that the chart, Helm or KubeRay depends on. */}}
{{- define "raftlog.checkMetadata" -}}
{{- include "raftlog.checkLabels" (list (printf "%sLabels" .prefix) .labels) }}
{{- range $kind, $entries := dict "Labels" .labels "Annotations" .annotations }}
  {{- range $key, $_ := $entries }}
    {{- if or (regexMatch "^(raftlog|ray[.]io|helm[.]sh)/" $key) (and (eq $kind "Labels") (eq $key "app")) }}
      {{- fail (printf "%s%s cannot contain %q, which is reserved for the chart, Helm and KubeRay" $.prefix $kind $key) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Fails for values of a Ray group that would override the chart's own, or that KubeRay's ValidateRayClusterSpec rejects.
KubeRay would then replace no pod of the cluster. The argument is that of raftlog.podTemplate.
*/}}
{{- define "raftlog.checkRayGroup" -}}
{{- $values := .root.Values }}
{{- include "raftlog.checkLabels" (list "workerGroups.NAME.labels" .group.labels) }}
{{- range $key, $instead := dict "labels" "the labels of a worker group" "redis-password" "head.faultTolerance" "redis-username" "head.faultTolerance" }}
  {{- if hasKey ($.group.rayStartParams | default dict) $key }}
    {{- fail (printf "rayStartParams.%s cannot be set, because KubeRay rejects it; use %s" $key $instead) }}
  {{- end }}
{{- end }}
{{- $reserved := dict "RAFTLOG_OPTIONS" "options" "RAFTLOG_BROKER_CONFIG" "options.config" "RAFTLOG_KAFKA_LOGIN" "kafka.enabled, which always requires logins" }}
{{- if eq .role "head" }}
  {{- $names := list "RAY_REDIS_ADDRESS" "REDIS_USERNAME" "RAY_gcs_storage" "RAY_gcs_storage_path" }}
  {{- range eq $values.head.faultTolerance "none" | ternary $names (append $names "REDIS_PASSWORD") }}
    {{- $_ := set $reserved . "another name, or the env of a worker group" }}
  {{- end }}
{{- end }}
{{- range concat ($values.env | default list) (.group.env | default list) }}
  {{- if hasKey $reserved .name }}
    {{- fail (printf "env cannot contain %s, which is reserved for the chart and KubeRay; use %s" .name (get $reserved .name)) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* A Kubernetes quantity such as 500m or 8Gi as a plain number, or 0 if its unit is not a common one. */}}
{{- define "raftlog.quantity" -}}
{{- $factors := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- mulf (trimSuffix $unit (toString .)) (get $factors $unit | default 0) }}
{{- end }}

{{/*
Fails if a request exceeds its limit, which happens when the values raise a request and keep the chart's default limit.
Kubernetes checks this only when it creates a pod, and by then the RayCluster has changed.
*/}}
{{- define "raftlog.checkResources" -}}
{{- $resources := .group.resources | default dict }}
{{- range $key, $request := $resources.requests }}
  {{- $limit := get ($resources.limits | default dict) $key }}
  {{- $maximum := include "raftlog.quantity" $limit | float64 }}
  {{- if and $maximum (gt (include "raftlog.quantity" $request | float64) $maximum) }}
    {{- fail (printf "a %s pod requests %v of %s, but its limit is %v; set both resources.requests and resources.limits" $.role $request $key $limit) }}
  {{- end }}
{{- end }}
{{- end }}
