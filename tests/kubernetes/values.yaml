# The chart's values in all scenarios. They open the Kafka port, and adapt the pods to nodes that share one machine.
imagePullPolicy: Never
kafka: { enabled: true }
brokers:
  resources:
    requests: { cpu: 100m, memory: 256Mi }
    limits: { cpu: "1" }
head:
  resources:
    requests: { cpu: 100m, memory: 256Mi }
env:
  # Ray lowers its workers' priority. Without cgroups, they would then yield to every process of the machine.
  - { name: RAY_worker_niceness, value: "0" }
