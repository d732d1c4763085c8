# Clients use these Services only to find a first broker, and then connect to the brokers' pods directly. A broker that
# is catching up can already name the others, so the Services include pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftlog.name" . }}
  {{- include "raftlog.metadata" (dict "root" .) | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector: { app: {{ include "raftlog.name" . }}-broker }
  ports:
    - { name: native, port: {{ int .Values.native.port }} }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftlog.name" . }}-kafka
  {{- include "raftlog.metadata" (dict "root" .) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ include "raftlog.name" . }}-broker }
  ports:
    - { name: kafka, port: {{ int .Values.kafka.port }} }
