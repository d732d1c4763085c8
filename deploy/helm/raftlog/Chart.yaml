apiVersion: v2
name: raftlog
description: A durable, replicated log with Kafka's protocol, in a Ray cluster that KubeRay runs.
type: application
version: 2.0.0
appVersion: 2.0.0
