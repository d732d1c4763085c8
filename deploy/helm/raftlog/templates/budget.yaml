# Only one pod among the head and the brokers may be evicted at a time. The budget includes the head, because raftlog
# cannot restart a broker without it.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-brokers
  labels: { {{ include "raftlog.label" . }} }
spec:
  minAvailable: {{ int .Values.brokers.count }}
  selector:
    matchLabels: { ray.io/cluster: {{ .Release.Name | quote }} }
    matchExpressions:
      - key: ray.io/group
        operator: In
        values: [headgroup{{ range until (int .Values.brokers.count) }}, broker-{{ . }}{{ end }}]
