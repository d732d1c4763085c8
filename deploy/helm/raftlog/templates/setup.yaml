{{- /*
The setup Jobs, with their program and permissions. setup/reconcile.py says what each phase does.

The Job of the phase "apply" and everything that it needs are ordinary objects, so GitOps tools notice every changed
value, and Helm starts the Job without waiting for the pods. The hooks need their own account and ConfigMap, because they
run before ordinary objects exist.
*/ -}}
{{- $name := include "raftlog.name" . }}
{{- $digest := include "raftlog.digest" . }}
{{- $labels := dict "app" (printf "%s-setup" $name) }}
{{- $hookEvents := dict "prepare" "pre-install,pre-upgrade,pre-rollback" "remove" "pre-delete" }}
{{- $policy := "before-hook-creation,hook-succeeded" }}

{{- range $isHook := .Values.setup.hooks | ternary (list false true) (list false) }}
{{- $account := printf "%s-%s" $name ($isHook | ternary "setup" "apply") }}
{{- $files := $isHook | ternary $account (printf "%s-%s" $account $digest) }}
{{- $hook := dict "helm.sh/hook" (values $hookEvents | sortAlpha | join ",") "helm.sh/hook-weight" "0" "helm.sh/hook-delete-policy" $policy }}
{{- $metadata := include "raftlog.metadata" (dict "root" $ "labels" $labels "annotations" ($isHook | ternary $hook (dict))) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $account }}
  {{- $metadata | nindent 2 }}
rules: # Kubernetes cannot restrict "create" and "list" by name, and the names of pods and Jobs vary.
  - { apiGroups: [""], resources: [configmaps, secrets], verbs: [create] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name | quote }}], verbs: [get] } # Ray's token
  - { apiGroups: [batch], resources: [jobs], verbs: [list, delete] }
  {{- if $isHook }}
  - { apiGroups: [""], resources: [pods], verbs: [list] }
  - { apiGroups: [ray.io], resources: [rayclusters], verbs: [create] }
  - { apiGroups: [ray.io], resources: [rayclusters], resourceNames: [{{ $name | quote }}, {{ $name }}-trial], verbs: [get, patch, delete] }
  - { apiGroups: [ray.io], resources: [rayclusters/status], resourceNames: [{{ $name | quote }}, {{ $name }}-trial], verbs: [patch] }
  {{- else }}
  - { apiGroups: [""], resources: [pods], verbs: [get, list, delete, create] } # The Job creates pods only in a dry run.
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}-redis], verbs: [get] }
  - { apiGroups: [ray.io], resources: [rayclusters], resourceNames: [{{ $name | quote }}], verbs: [get, patch] }
  - { apiGroups: [ray.io], resources: [rayclusters/status], resourceNames: [{{ $name | quote }}], verbs: [patch] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $account }}
  {{- $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }} }
subjects:
  - { kind: ServiceAccount, name: {{ $account }} }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $files }}
  {{- $metadata | nindent 2 }}
data:
  options.yaml: |
    {{- include "raftlog.options" $ | nindent 4 }}
  release.yaml: |
    name: {{ $name | quote }}
    digest: {{ $digest | quote }}
    brokers: {{ int $.Values.brokers.count }}
    ray_version: {{ $.Values.rayVersion | quote }}
    head_state: {{ include "raftlog.headState" $ | quote }}
    major_version: {{ include "raftlog.majorVersion" $ }}
    upgrade_to: {{ int $.Values.upgradeTo }}
    may_create: {{ $.Values.createCluster }}
    user: {{ $.Values.user.name | default "" | quote }}
    generates_password: {{ empty $.Values.user.existingSecret }}
    {{- $spec := include "raftlog.clusterSpec" $ | fromYaml }}
    worker_groups:
      {{- range $spec.workerGroupSpecs }}
      {{ .groupName | quote }}: {{ list (get .template.metadata.annotations "raftlog/revision") .minReplicas .maxReplicas | toJson }}
      {{- end }}
    {{- if $isHook }}
    cluster_spec: {{ toJson $spec }}
    {{- end }}
  {{- range $path, $_ := $.Files.Glob "setup/*.py" }}
  {{ base $path }}: |
    {{- $.Files.Get $path | trim | nindent 4 }}
  {{- end }}
{{- range $phase, $events := $isHook | ternary $hookEvents (dict "apply" "") }}
{{- $annotations := $isHook | ternary (merge (dict "helm.sh/hook" $events "helm.sh/hook-weight" "1") $hook) (dict) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $isHook | ternary (printf "%s-%s" $name $phase) $files }}
  {{- include "raftlog.metadata" (dict "root" $ "labels" (merge (dict "raftlog/phase" $phase) $labels) "annotations" $annotations) | nindent 2 }}
spec:
  {{- include "raftlog.jobSpec" (dict "root" $ "phase" $phase "account" $account "files" $files) }}
{{- end }}
{{- end }}

{{- /* The Job has no time to live, because a GitOps tool would recreate it each time that it disappears. */}}
{{- define "raftlog.jobSpec" }}
  {{- $values := .root.Values }}
  {{- $pod := dict "root" .root "role" "setup" "group" (merge (pick $values.head "nodeSelector" "tolerations") $values.setup) }}
  backoffLimit: 4
  podFailurePolicy:
    rules: # The program exits with 2 if another attempt would fail in the same way.
      - action: FailJob
        onExitCodes: { operator: In, values: [2] }
  template:
    metadata:
      {{- include "raftlog.podMetadata" $pod | nindent 6 }}
    spec:
      serviceAccountName: {{ .account }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1 # The program may be interrupted at any point.
      containers:
        - name: setup
          image: {{ $values.image }}
          imagePullPolicy: {{ $values.imagePullPolicy }}
          command: [python, -u, /etc/raftlog/setup/reconcile.py, {{ .phase }}]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{ include "raftlog.merged" (list $pod "securityContext") }}
          resources:
            {{- toYaml $values.setup.resources | nindent 12 }}
          volumeMounts:
            - { name: setup, mountPath: /etc/raftlog/setup, readOnly: true }
      volumes:
        - name: setup
          configMap: { name: {{ .files }} }
      {{- include "raftlog.podFields" $pod | nindent 6 }}
{{- end }}
