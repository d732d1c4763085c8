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
{{- include "raftlog.checkRayGroup" . }}
{{- $spec := include "raftlog.podSpec" . }}
{{- $inputs := list $spec .group.rayStartParams .group.labels (include "raftlog.podMetadata" .) ($values.restartedAt | default "") }}
{{- if and (eq .role "head") (include "raftlog.autoscaling" .root) }}
  {{- $inputs = append $inputs (list "autoscaler" $values.autoscalerOptions) }}
{{- end }}
{{- $revision := printf "%s %s" (.group.image | default $values.image) (toJson $inputs | sha256sum | trunc 12) }}
{{- $own := dict "raftlog/revision" $revision "raftlog/head-state" (include "raftlog.headState" .root) "raftlog/major-version" (include "raftlog.majorVersion" .root) "ray.io/overwrite-container-cmd" "true" -}}
metadata:
  {{- include "raftlog.podMetadata" (dict "root" .root "role" .role "group" .group "annotations" $own) | nindent 2 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}

{{- define "raftlog.podSpec" -}}
{{- $values := .root.Values }}
{{- $name := include "raftlog.name" .root }}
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
        {{- if and (eq .role "head") (eq $values.head.faultTolerance "redis") }}
        {{- /* A liveness probe would replace KubeRay's own. SIGTERM would begin a drain, which needs Redis. */}}
        watch_redis() { # Without a function, bash would log the whole program when the job ends.
          python -I - << 'END_OF_PROGRAM'
        {{- .root.Files.Get "watch_redis.py" | trim | nindent 8 }}
        END_OF_PROGRAM
        }
        watch_redis && kill -KILL $ray &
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
      - { name: RAFTLOG_KAFKA_LOGIN, value: required } # This holds even for a cluster that has lost its security settings.
      {{- if eq .role "broker" }}
      {{- /* Kubernetes expands $(NAME) in a variable's value, and turns $$ into $. */}}
      - name: RAFTLOG_BROKER_CONFIG # A broker's settings change together with its pod's image and mounts.
        value: {{ omit (include "raftlog.options" .root | fromYaml).config "archive" | toJson | replace "$" "$$" | quote }}
      {{- end }}
      {{- if and (eq .role "broker") (ne $values.head.faultTolerance "none") }}
      # A worker exits, with its broker, when it cannot reach the head for this long: seven days. KubeRay's
      # default is ten minutes, and it can take longer than that to replace the head's machine.
      - { name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "604800" }
      {{- end }}
      {{- with concat ($values.env | default list) (.group.env | default list) }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    securityContext: {{ include "raftlog.merged" (list . "securityContext") }}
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
        command: [raftlog, health, --ready, --allow-shutdown]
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
{{ include "raftlog.podFields" . }}
{{- end }}

{{/*
A map among the values as JSON, in which a group's entries replace those for all pods, and null removes an entry. The
argument is a list of a dictionary with the keys root and group, and the map's name.
*/}}
{{- define "raftlog.merged" -}}
{{- $merged := dict }}
{{- range $values := list (first .).root.Values (first .).group }}
  {{- range $key, $value := get $values (last $) | default dict }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $merged $key }}{{ else }}{{ $_ := set $merged $key $value }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $merged }}
{{- end }}

{{/* The labels and annotations of any pod. The argument has the keys root, role and group, and may have annotations. */}}
{{- define "raftlog.podMetadata" -}}
{{- $labels := include "raftlog.merged" (list . "podLabels") | fromJson }}
{{- $annotations := include "raftlog.merged" (list . "podAnnotations") | fromJson }}
{{- include "raftlog.checkMetadata" (dict "prefix" "pod" "labels" $labels "annotations" $annotations) -}}
labels: {{ include "raftlog.strings" (set $labels "app" (printf "%s-%s" (include "raftlog.name" .root) .role)) }}
{{- with merge $annotations (.annotations | default dict) }}
annotations: {{ include "raftlog.strings" . }}
{{- end }}
{{- end }}

{{/* The fields that the specs of all pods have. The argument has the keys root, role and group. */}}
{{- define "raftlog.podFields" -}}
{{- include "raftlog.checkResources" . -}}
securityContext: {{ include "raftlog.merged" (list . "podSecurityContext") }}
{{- with .group.priorityClassName | default .root.Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .group.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .group.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
