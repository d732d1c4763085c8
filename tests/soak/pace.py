"""Lists every setting and constant that the soak test changes, so that months of use fit into an hour."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Mapping
from logging.handlers import RotatingFileHandler
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftlog.actors.broker import BrokerHost
    from raftlog.broker.broker import Broker

VOLUME_BYTES = 64 << 10
EXPIRY_MS = 120_000
LOG_FILE_BYTES = 64 << 10
OPEN_SEGMENTS_MAX = 32
ENTRY_CACHE_BYTES = 2 << 20

BROKER_CONFIG = {
    "archive_interval_ms": 5000,
    "cache_bytes_max": 256 << 10,
    "internal_segment_bytes": 256 << 10,
    "producer_expiry_ms": EXPIRY_MS,
    "transactional_id_expiry_ms": EXPIRY_MS,
    "offsets_retention_ms": EXPIRY_MS,
}
BROKER_CONSTANTS = {
    "raftlog.broker.archiving.volumes.archiver.SEGMENT_BYTES": VOLUME_BYTES,
    # A cut waits while more segments than this are not archived, and seven arrive every second.
    "raftlog.broker.archiving.cuts.cut_participant._UNARCHIVED_SEGMENTS_MAX": 64,
    "raftlog.storage.volumes.reader._CACHED_BUNDLES_MAX": 8,
    "raftlog.archive.cut_retention.KEPT_MS": EXPIRY_MS,
    "raftlog.broker.archiving.cuts.cut_maker.SCAN_INTERVAL_S": 60.0,
}
POOL_CONSTANTS = {
    "raftlog.processing.workers.autoscaler.GROW_AFTER_S": 3.0,
    "raftlog.processing.workers.autoscaler.SHRINK_AFTER_S": 8.0,
    "raftlog.processing.workers.autoscaler.LOADING_TIMES": 1,
    "raftlog.processing.workers.meter.SAMPLE_S": 2.0,
    "raftlog.processing.workers.supervisor.SAMPLE_S": 2.0,
}
QUEUE_CONSTANTS = {
    "raftlog.queues.results._CACHED_BYTES_MAX": 64 << 10,
    "raftlog.queues.results._CACHED_OFFSETS_MAX": 1000,
}
RAY_LIMITS = {
    "RAY_task_events_max_num_task_in_gcs": "500",
    "RAY_task_events_max_dropped_task_attempts_tracked_per_job_in_gcs": "500",
    "RAY_maximum_gcs_destroyed_actor_cached_count": "20",
    "RAY_maximum_gcs_dead_worker_cached_count": "20",
    "RAY_DASHBOARD_MAX_EVENTS_TO_CACHE": "100",
    "RAY_DASHBOARD_AGGREGATOR_AGENT_MAX_EVENT_BUFFER_SIZE": "1000",
    "RAY_RUNTIME_ENV_WORKING_DIR_CACHE_SIZE_GB": "0.000001",
    "RAY_LOG_MONITOR_MAX_OPEN_FILES": "50",
    "RAY_ROTATION_MAX_BYTES": str(LOG_FILE_BYTES),
    "RAY_ROTATION_BACKUP_COUNT": "1",
}
"""Limits of Ray's histories and log files. With their defaults, these would fill up only after days."""


def override(constants: Mapping[str, float]) -> None:
    """Change constants of raftlog in this process. Raise AttributeError if one does not exist."""
    for path, value in constants.items():
        module_name, _, name = path.rpartition(".")
        module = importlib.import_module(module_name)
        getattr(module, name)
        setattr(module, name, value)


def shrink_entry_cache(broker: Broker) -> None:
    """Lower the limits on a broker's cached entries and open segments, which would take hours to reach."""
    # This is not a setting of the cluster, and the parts of the store share one frozen StorageConfig.
    object.__setattr__(broker.store._config, "cache_bytes", ENTRY_CACHE_BYTES)
    object.__setattr__(broker.store._config, "open_files_max", OPEN_SEGMENTS_MAX)


def hurry_broker(actor: BrokerHost) -> None:
    """Change the constants of the broker in this process, and make its log files as small as Ray's."""
    override(BROKER_CONSTANTS)
    shrink_entry_cache(actor.host._broker)
    for handler in logging.getLogger("raftlog").handlers:
        if isinstance(handler, RotatingFileHandler):
            handler.maxBytes, handler.backupCount = LOG_FILE_BYTES, 1
