# Clients use these Services only to find a first broker, and then connect to the brokers' pods directly. A broker that
# is catching up can already name the others, so the Services include pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: { {{ include "raftlog.label" . }} }
spec:
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }}-broker }
  ports:
    - { name: native, port: {{ int .Values.native.port }} }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-kafka
  labels: { {{ include "raftlog.label" . }} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }}-broker }
  ports:
    - { name: kafka, port: {{ int .Values.kafka.port }} }
