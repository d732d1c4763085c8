# Only one pod among the head and the brokers may be evicted at a time. The budget includes the head, because raftlog
# cannot restart a broker without it.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "raftlog.name" . }}-brokers
  {{- include "raftlog.metadata" (dict "root" .) | nindent 2 }}
spec:
  minAvailable: {{ int .Values.brokers.count }}
  selector:
    matchLabels: { ray.io/cluster: {{ include "raftlog.name" . | quote }} }
    matchExpressions:
      - key: ray.io/group
        operator: In
        values: [headgroup{{ range until (int .Values.brokers.count) }}, broker-{{ . }}{{ end }}]
