"""Repairs damaged replicas with bytes from their peers. Start with ``replica_repair``."""
