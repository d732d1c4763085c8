{{- /*
The setup Jobs, with their program and permissions. setup/reconcile.py says what each phase does. As Helm hooks, the
account and its permissions exist only while a Job needs them.
*/ -}}
{{- define "raftlog.setupMetadata" -}}
name: {{ .root.Release.Name }}-{{ .name | default "setup" }}
labels: { {{ include "raftlog.label" .root }} }
{{- if .root.Values.setup.hooks }}
annotations:
  helm.sh/hook: {{ .events | default "pre-install,pre-upgrade,pre-rollback,post-install,post-upgrade,post-rollback,pre-delete" }}
  helm.sh/hook-weight: {{ .events | empty | ternary "0" "1" | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- end }}

{{- $name := .Release.Name }}
{{- $metadata := include "raftlog.setupMetadata" (dict "root" .) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules: # Kubernetes cannot restrict "create" and "list" by name, and the names of the pods are random.
  - { apiGroups: [""], resources: [pods], verbs: [list, delete] }
  - { apiGroups: [""], resources: [configmaps, secrets], verbs: [create] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name | quote }}], verbs: [get] } # Ray's token
  {{- if .Values.setup.hooks }}
  - { apiGroups: [ray.io], resources: [rayclusters], resourceNames: [{{ $name | quote }}], verbs: [get, patch, delete] }
  - { apiGroups: [ray.io], resources: [rayclusters/status], resourceNames: [{{ $name | quote }}], verbs: [patch] }
  {{- else }}
  - { apiGroups: [ray.io], resources: [rayclusters], resourceNames: [{{ $name | quote }}], verbs: [get] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-setup }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-setup }
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $metadata | nindent 2 }}
data:
  options.yaml: |
    {{- include "raftlog.options" . | nindent 4 }}
  release.yaml: |
    name: {{ $name | quote }}
    brokers: {{ int .Values.brokers.count }}
    ray_version: {{ .Values.rayVersion | quote }}
    fault_tolerance: {{ .Values.head.faultTolerance }}
    may_create: {{ .Values.createCluster }}
    user: {{ .Values.user.name | quote }}
    generates_password: {{ empty .Values.user.existingSecret }}
  {{- range $path, $_ := .Files.Glob "setup/*.py" }}
  {{ base $path }}: |
    {{- $.Files.Get $path | trim | nindent 4 }}
  {{- end }}

{{- $phases := dict "apply" "post-install,post-upgrade,post-rollback" }}
{{- if .Values.setup.hooks }}
  {{- $_ := set $phases "prepare" "pre-install,pre-upgrade,pre-rollback" }}
  {{- $_ := set $phases "remove" "pre-delete" }}
{{- end }}
{{- range $phase, $events := $phases }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftlog.setupMetadata" (dict "root" $ "name" $phase "events" $events) | nindent 2 }}
spec:
  {{- if not $.Values.setup.hooks }}
  ttlSecondsAfterFinished: 600
  {{- end }}
  backoffLimit: 4
  podFailurePolicy:
    rules: # The program exits with 2 if another attempt would fail in the same way.
      - action: FailJob
        onExitCodes: { operator: In, values: [2] }
  template:
    metadata:
      labels: { app: {{ $name }}-setup }
    spec:
      serviceAccountName: {{ $name }}-setup
      restartPolicy: Never
      terminationGracePeriodSeconds: 1 # The program may be interrupted at any point.
      containers:
        - name: setup
          image: {{ $.Values.image }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          command: [python, -u, /etc/raftlog/setup/reconcile.py, {{ $phase }}]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml $.Values.setup.resources | nindent 12 }}
          volumeMounts:
            - { name: setup, mountPath: /etc/raftlog/setup, readOnly: true }
      volumes:
        - name: setup
          configMap: { name: {{ $name }}-setup }
      {{- include "raftlog.scheduling" (list $.Values $.Values.head) | replace "\n" "\n      " }}
{{- end }}
