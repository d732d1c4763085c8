"""Simulated Kafka clients, which use the same topics as raftlog's own clients."""
