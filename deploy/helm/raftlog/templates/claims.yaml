{{- range $number := until (int .Values.brokers.count) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $.Release.Name }}-data-{{ $number }}
  labels: { {{ include "raftlog.label" $ }} }
  annotations: # The data outlives the release.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  {{- with $.Values.brokers.storage.className }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests: { storage: {{ $.Values.brokers.storage.size }} }
{{- end }}
