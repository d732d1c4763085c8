{{- range $number := until (int .Values.brokers.count) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "raftlog.name" $ }}-data-{{ $number }}
  # The annotations let the data outlive the release.
  {{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
  {{- include "raftlog.metadata" (dict "root" $ "annotations" $keep) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $.Values.brokers.storage.className }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests: { storage: {{ $.Values.brokers.storage.size }} }
{{- end }}
