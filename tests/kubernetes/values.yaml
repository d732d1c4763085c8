# The chart's values in all scenarios. They open the Kafka port, and adapt the pods to nodes that share one machine.
imagePullPolicy: Never
kafka: { enabled: true }
brokers:
  readinessProbe: { periodSeconds: 20 } # Each probe takes a second of CPU time.
  resources:
    requests: { cpu: 100m, memory: 256Mi }
    limits: { cpu: "1", memory: 8Gi }
head:
  resources:
    requests: { cpu: 100m, memory: 256Mi }
env:
  # Ray lowers its workers' priority. Without cgroups, they would then yield to every process of the machine.
  - { name: RAY_worker_niceness, value: "0" }
