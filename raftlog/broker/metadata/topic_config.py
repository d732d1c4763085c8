"""Validates the settings of new topics, and changes to the settings of existing topics.

Running replicas pick up changed settings. The exceptions are the settings in their ReplicaSpec, which is
fixed when a replica is created.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftlog.config import TopicConfig
from raftlog.errors import Busy, ConfigError
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import SetTopicConfig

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
    changed_names = TopicConfig._names_of(changes)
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
    """
    command = SetTopicConfig(topic.topic_id, changed_config(topic, changes, replace))
    refusal = state.check(command)
    if refusal is not None:
        raise refusal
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
