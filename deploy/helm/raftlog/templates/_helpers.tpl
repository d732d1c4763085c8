{{/* The label of everything that belongs to this release, including what outlives `helm uninstall`. */}}
{{- define "raftlog.label" -}}
raftlog/release: {{ .Release.Name | quote }}
{{- end }}

{{- define "raftlog.userSecret" -}}
{{ .Values.user.existingSecret | default (printf "%s-user" .Release.Name) }}
{{- end }}

{{/* The options file that the values ask for. */}}
{{- define "raftlog.options" -}}
{{- $options := deepCopy (.Values.options | default dict) }}
{{- $config := $options.config | default dict }}
{{- range $key, $instead := dict "brokers" "brokers.count" "archive" "archive.url" "data_dir" "brokers.storage" "label_selector" "brokers.nodeSelector" "kafka_port" "kafka.enabled" "cluster" "another release name" }}
  {{- if hasKey $options $key }}{{ fail (printf "options.%s cannot be set in this chart; use %s" $key $instead) }}{{ end }}
{{- end }}
{{- range $key, $instead := dict "native_port" "native.port" "kafka_port" "kafka.enabled and kafka.port" "kafka_host" "kafka.enabled" }}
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

{{/* A Kubernetes quantity such as 500m or 8Gi as a plain number, or 0 if its unit is not a common one. */}}
{{- define "raftlog.quantity" -}}
{{- $factors := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- mulf (trimSuffix $unit (toString .)) (get $factors $unit | default 0) }}
{{- end }}

{{/*
Fails if a request exceeds its limit, which happens when the values raise a request and keep the chart's default limit.
Kubernetes checks this only when it creates a pod, and by then an upgrade has deleted the previous pod.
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

{{/*
The pod template of a Ray group. The argument is a dictionary:
  root:  the chart's context
  role:  head, broker or worker
  group: the group's values
  claim: the name of a broker's volume claim

KubeRay leaves running pods alone when their template changes. The annotation raftlog/revision lets the setup Job find
the outdated ones. The annotation names the image, so that it also changes when somebody replaces the image's name
throughout a rendered manifest.
*/}}
{{- define "raftlog.podTemplate" -}}
{{- $values := .root.Values }}
{{- include "raftlog.checkResources" . }}
{{- $spec := include "raftlog.podSpec" . }}
{{- $inputs := list $spec .group.rayStartParams .group.labels }}
{{- if and (eq .role "head") (include "raftlog.autoscaling" .root) }}
  {{- $inputs = append $inputs (list "autoscaler" $values.autoscalerOptions) }}
{{- end -}}
metadata:
  labels:
    app: {{ .root.Release.Name }}-{{ .role }}
  annotations:
    raftlog/revision: {{ .group.image | default $values.image }} {{ toJson $inputs | sha256sum | trunc 12 }}
    ray.io/overwrite-container-cmd: "true"
spec:
  {{- $spec | nindent 2 }}
{{- end }}

{{- define "raftlog.podSpec" -}}
{{- $values := .root.Values }}
{{- $name := .root.Release.Name }}
{{- $hasUser := and (eq .role "head") $values.user.name -}}
containers:
  - name: {{ eq .role "head" | ternary "ray-head" "ray-worker" }}
    image: {{ .group.image | default $values.image }}
    imagePullPolicy: {{ $values.imagePullPolicy }}
    command: [/bin/bash, -c, --]
    args:
      - |
        ulimit -n "${RAY_START_ULIMIT_OPEN_FILES:-65536}"
        set -m  # Without job control, background processes would ignore SIGINT, which ray.cancel needs.
        eval "exec $KUBERAY_GEN_RAY_START_CMD" &
        ray=$!
        # Ray exits with 1 after SIGTERM, which Kubernetes would show as the status Error.
        trap 'kill -TERM $ray; wait $ray; exit 0' TERM
        {{- if eq .role "head" }}
        until raftlog autostart; do sleep 5; done &
        {{- end }}
        wait $ray
    envFrom:
      {{- if $values.archive.existingSecret }}
      - secretRef: { name: {{ $values.archive.existingSecret | quote }} }
      {{- else }}
      - secretRef: { name: {{ $name }}-archive, optional: true }
      {{- end }}
    env:
      - { name: RAFTLOG_OPTIONS, value: /etc/raftlog/state/options.yaml }
      {{- if and (eq .role "broker") (ne $values.head.faultTolerance "none") }}
      # A worker exits, with its broker, when it cannot reach the head for this long: seven days. KubeRay's
      # default is ten minutes, and it can take longer than that to replace the head's machine.
      - { name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "604800" }
      {{- end }}
      {{- with concat $values.env (.group.env | default list) }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    resources:
      {{- toYaml .group.resources | nindent 6 }}
    {{- if eq .role "head" }}
    ports:
      - { name: gcs-server, containerPort: 6379 }
      - { name: dashboard, containerPort: 8265 }
      - { name: client, containerPort: 10001 }
    {{- else if eq .role "broker" }}
    # The pod is not ready while its broker is missing or behind. The disruption budget then allows no eviction.
    readinessProbe:
      exec:
        command: [raftlog, health, --ready]
      {{- toYaml .group.readinessProbe | nindent 6 }}
    {{- end }}
    volumeMounts:
      - { name: raftlog-state, mountPath: /etc/raftlog/state, readOnly: true }
      {{- if $hasUser }}
      - { name: raftlog-user, mountPath: /etc/raftlog/user, readOnly: true }
      {{- end }}
      {{- if .claim }}
      - { name: data, mountPath: /data }
      {{- end }}
      {{- with $values.volumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - name: raftlog-state
    configMap: { name: {{ $name }}-state } # The setup Job writes this ConfigMap.
  {{- if $hasUser }}
  - name: raftlog-user
    secret: { secretName: {{ include "raftlog.userSecret" .root | quote }} }
  {{- end }}
  {{- with .claim }}
  - name: data
    persistentVolumeClaim: { claimName: {{ . }} }
  {{- end }}
  {{- with $values.volumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
# On SIGTERM, Ray drains the node for up to 30 seconds, and then stops its processes. During the drain, a broker
# hands over its leaderships and stops cleanly. Kubernetes' default of 30 seconds would cut that short.
terminationGracePeriodSeconds: 120
{{- if or .claim (and (eq .role "head") (eq $values.head.faultTolerance "rocksdb")) }}
securityContext:
  fsGroup: 100 # The group of the image's user, who has to write to the volume.
  fsGroupChangePolicy: OnRootMismatch # Otherwise, every mount makes the cluster's secret readable by the group.
{{- end }}
{{- if eq .role "broker" }}
affinity:
  podAntiAffinity: # The loss of a machine must not take two brokers with it.
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: { app: {{ $name }}-broker }
topologySpreadConstraints: # A claim keeps its pod in the zone where the pod first ran.
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway # Machines without a zone label can be used too.
    labelSelector:
      matchLabels: { app: {{ $name }}-broker }
{{- end }}
{{- with $values.serviceAccountName }}
serviceAccountName: {{ . | quote }}
{{- end }}
{{- include "raftlog.scheduling" (list $values .group) }}
{{- end }}

{{/* The fields that let a pod pull its image and find a node. The argument is a list of the values and a group. */}}
{{- define "raftlog.scheduling" -}}
{{- with (first .).imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with (last .).nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with (last .).tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* A map as JSON, with every value turned into a string, as KubeRay requires of rayStartParams and labels. */}}
{{- define "raftlog.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}
  {{- $_ := set $strings $key (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- toJson $strings }}
{{- end }}

{{/* Not empty if one of the user's worker groups can change its size. */}}
{{- define "raftlog.autoscaling" -}}
{{- range .Values.workerGroups }}{{ if ne (int .minReplicas) (int .maxReplicas) }}true{{ end }}{{ end }}
{{- end }}
