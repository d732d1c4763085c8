apiVersion: v2
name: raftlog
description: A durable, replicated log with Kafka's protocol, in a Ray cluster that KubeRay runs.
type: application
version: 1.9.0
appVersion: 1.9.0
