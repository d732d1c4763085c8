"""Validates the settings of new topics, and changes to the settings of existing topics.

Running replicas pick up changed settings. The exceptions are the settings in their ReplicaSpec, which is
fixed when a replica is created.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftlog.config import FLUSH_INTERVAL_MS_MAX, TopicConfig
from raftlog.errors import Busy, ConfigError, NeedsUpgrade
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import SetTopicConfig

LEVELS: Final[dict[str, int]] = {
    "retention_ms": 1,
    "retention_bytes": 1,
    "segment_bytes": 1,
    "max_message_bytes": 1,
    "flush": 1,
    "flush_interval_ms": 1,
    "unclean_leader_election": 1,
    "cleanup_policy": 2,
    "delete_retention_ms": 2,
    "max_compaction_lag_ms": 2,
    "message_timestamp_type": 2,
    "min_cleanable_dirty_ratio": 2,
    "min_compaction_lag_ms": 2,
    "segment_ms": 2,
    "compression.gzip.level": 2,
    "compression.lz4.level": 2,
    "compression.type": 2,
    "compression.zstd.level": 2,
    "errors.deadletterqueue.group.enable": 6,
    "file.delete.delay.ms": 2,
    "flush.messages": 2,
    "follower.replication.throttled.replicas": 2,
    "index.interval.bytes": 2,
    "leader.replication.throttled.replicas": 2,
    "local.retention.bytes": 2,
    "local.retention.ms": 2,
    "message.timestamp.after.max.ms": 2,
    "message.timestamp.before.max.ms": 2,
    "min.insync.replicas": 2,
    "preallocate": 2,
    "remote.log.copy.disable": 2,
    "remote.log.delete.on.disable": 2,
    "remote.storage.enable": 2,
    "segment.index.bytes": 2,
    "segment.jitter.ms": 2,
}
"""The minimum feature level that each topic setting requires.

A broker cannot run a topic that has a setting which it does not know. When you add a setting, therefore give
it the feature level of the release that introduces it.
"""
_LONG_FLUSH_INTERVAL_FEATURE_LEVEL: Final = 2
"""The minimum feature level for setting a topic's ``flush_interval_ms`` above ``FLUSH_INTERVAL_MS_MAX``."""
_FLUSH_ARCHIVE_LEVEL: Final = 6
_IMMUTABLE_SETTINGS: Final = {
    "segment_bytes": "all replicas of a partition must split its log into the same segments",
    "flush": "replicas must know after a power failure whether they may lack acknowledged records",
    "flush_interval_ms": "it is part of each replica's manifest",
}
"""The settings that cannot be changed after a topic is created, each with the reason."""


def explicit_config(settings: TopicConfig) -> dict[str, Any]:
    """Return only the explicitly set settings, in the form in which the metadata stores them."""
    return settings.model_dump(exclude_unset=True, mode="json")


def changed_config(topic: Topic, changes: Mapping[str, Any], replace: bool = False) -> dict[str, Any]:
    """Compute the settings of an existing topic after a change.

    Args:
        changes: The new value of each setting. None resets a setting to its default.
        replace: If True, settings that are not in ``changes`` are reset too, except for the immutable ones.

    Returns:
        All settings that are explicitly set after the change.

    Raises:
        ConfigError: A value is invalid, or the setting cannot be changed after the topic is created.
    """
    before = TopicConfig.model_validate(topic.config)
    new_values = {name: value for name, value in changes.items() if value is not None}
    retained = {
        name: value
        for name, value in explicit_config(before).items()
        if not replace or name in _IMMUTABLE_SETTINGS
    }
    changed_names = TopicConfig.names_of(changes)
    unchanged = {name: value for name, value in retained.items() if name not in changed_names}
    changed = explicit_config(TopicConfig.model_validate(new_values))
    after = TopicConfig.model_validate(unchanged | changed)

    _check_immutable_settings(topic, before, after)
    check_min_insync_replicas(after, min(len(partition.replicas) for partition in topic.partitions))
    return explicit_config(after)


def _check_immutable_settings(topic: Topic, before: TopicConfig, after: TopicConfig) -> None:
    """Raise ConfigError if a setting has changed that is fixed when the topic is created."""
    for name, reason in _IMMUTABLE_SETTINGS.items():
        old_value = getattr(before, name)
        new_value = getattr(after, name)
        # The flush settings are fixed only for a topic that has flush="interval" before or after the change.
        may_change = name != "segment_bytes" and "interval" not in (before.flush, after.flush)
        if old_value != new_value and not may_change:
            raise ConfigError(
                f"{name} of topic {topic.name!r} cannot be changed from {old_value!r} to {new_value!r}, "
                f"because {reason}; create another topic with the new value instead"
            )


def check_min_insync_replicas(settings: TopicConfig, replicas: int) -> None:
    """Raise ConfigError if ``min.insync.replicas`` is greater than a majority of ``replicas``.

    Raft acknowledges a record once a majority has it, so a higher value could not be guaranteed.
    """
    promised = int(settings.kafka_value("min.insync.replicas"))
    majority = replicas // 2 + 1
    if promised > majority:
        raise ConfigError(
            f"min.insync.replicas cannot be {promised}: records are acknowledged by a majority, which is "
            f"{majority} of {replicas} replicas; use at most {majority}, or add replicas"
        )


def plan_change(
    state: MetadataState,
    topic: Topic,
    changes: Mapping[str, Any],
    replace: bool = False,
    *,
    archive: str | None = None,
) -> SetTopicConfig:
    """Build the command that changes a topic's settings. See :func:`changed_config`.

    Args:
        archive: The archive URL that this broker was started with, if any.

    Raises:
        Busy: The cluster does not use its archive yet. See :func:`check_archive`.
        ConfigError, UnknownTopic: The change is invalid, or the topic does not exist.
        NeedsUpgrade: Some brokers may not support the command or one of the settings.
    """
    command = SetTopicConfig(topic.topic_id, changed_config(topic, changes, replace))
    refusal = state.check(command)
    if refusal is not None:
        raise refusal
    check_level(command.config, state.feature_level)
    check_archive(command.config, state, archive)
    return command


def check_archive(config: Mapping[str, Any], state: MetadataState, archive: str | None) -> None:
    """Check that the cluster has an archive if the topic uses ``flush="archive"``.

    Args:
        archive: The archive URL that this broker was started with. It reaches the metadata shortly after the
            start.

    Raises:
        ConfigError: No archive is configured.
        Busy: An archive is configured, but is not in the metadata yet.
    """
    if config.get("flush") == "archive" and not state.archive:
        if archive is not None:
            raise Busy(
                "cannot set flush='archive': the cluster does not use its archive yet; try again in a moment"
            )
        raise ConfigError("flush='archive' needs an archive: start the cluster with one")


def check_level(config: Mapping[str, Any], level: int) -> None:
    """Raise NeedsUpgrade if the settings need a higher feature level than ``level``."""
    needed = {name: LEVELS[name] for name in config}
    if config.get("flush_interval_ms", 0) > FLUSH_INTERVAL_MS_MAX:
        needed["this flush_interval_ms"] = _LONG_FLUSH_INTERVAL_FEATURE_LEVEL
    if config.get("flush") == "archive":
        needed["flush='archive'"] = _FLUSH_ARCHIVE_LEVEL
    for name, needed_level in needed.items():
        if needed_level > level:
            raise NeedsUpgrade(
                f"{name} needs feature level {needed_level}; the cluster runs at {level}",
                level=level,
                needed=needed_level,
            )
