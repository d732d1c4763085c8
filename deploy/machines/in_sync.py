"""Exits with 0 if all replicas are in sync, so that one machine may stop. Otherwise says why not.

During an upgrade, this script runs with the previous release of raftlog, so it must not use anything newer.
"""

from __future__ import annotations

import logging
import os
import sys

import ray

import raftlog


def why_not_in_sync(log: raftlog.Log) -> str | None:
    cluster = log.describe_cluster()
    for broker in cluster.brokers:
        # A drained broker stays in the list for a while after its machine was removed, but holds nothing.
        if broker.state == "lost" and broker.replicas:
            return f"broker {broker.id} at {broker.address} does not respond"
    metadata = cluster.metadata
    if metadata is None or metadata.leader is None or set(metadata.lagging) & set(metadata.replicas):
        return "the cluster's metadata is under-replicated"
    for topic in (*cluster.internal, *map(log.describe_topic, log.topics())):
        if any(each.leader is None or each.lagging for each in topic.partitions):
            return f"topic {topic.name} is under-replicated"
    return None


if __name__ == "__main__":
    try:
        ray.init("auto", log_to_driver=False, logging_level=logging.ERROR)
        with raftlog.connect(os.environ.get("RAFTLOG_CLUSTER", "default")) as connected:
            sys.exit(why_not_in_sync(connected))
    except (ConnectionError, raftlog.errors.RaftlogError) as error:
        sys.exit(str(error))
