"""The steps of ``raftlog groups rewind``: move a pipeline's offsets, and then empty its state."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from raftlog.client.processing.state.layout import PROGRESS_KEY, STATE_SUFFIX, Progress
from raftlog.errors import ConfigError, UnknownGroup, UnknownTopic
from raftlog.record.types import TopicPartition
from raftlog.telemetry.visible import shell_command
from raftlog.util.names import name_with_suffix

if TYPE_CHECKING:
    from raftlog.client.admin.groups import ResetTo
    from raftlog.client.log import Log

_AUTO_REPLICAS: Final = 3


class Rewind:
    """Finds the sources and the state topic of a pipeline. Nothing changes until :meth:`run` is called.

    Raises:
        ConfigError: The group has no state topic.
    """

    def __init__(self, log: Log, group: str) -> None:
        self._log = log
        self._group = group
        name = name_with_suffix(group, STATE_SUFFIX)
        try:
            self.state: Final = log.describe_topic(name)
        except UnknownTopic:
            raise ConfigError(
                f"group {group!r} has no state to rewind, because the topic {name!r} does not exist",
                hint=f"to move only its offsets, use {shell_command('raftlog groups reset')}",
            ) from None
        existing = set(log.topics())
        offsets = self._committed_offsets() or self._stored_offsets()
        self._offsets = {place: offset for place, offset in offsets.items() if place.topic in existing}

    def _committed_offsets(self) -> dict[TopicPartition, int]:
        rows = []
        with suppress(UnknownGroup):
            rows = self._log.describe_group(self._group).offsets
        return {
            TopicPartition(row.topic, row.partition): row.committed
            for row in rows
            if row.committed is not None
        }

    def _stored_offsets(self) -> dict[TopicPartition, int]:
        """Return the offsets that the state includes, for a group whose own offsets have expired."""
        offsets: dict[TopicPartition, int] = {}
        with self._log.consumer(self.state.name) as consumer:
            for record in consumer.records(until="end"):
                if record.key == PROGRESS_KEY and record.value:
                    with suppress(msgspec.DecodeError):  # damaged state is a reason to rewind
                        for topic, each in msgspec.json.decode(record.value, type=Progress).inputs.items():
                            offsets[TopicPartition(topic, record.partition)] = each.offset
        return offsets

    def run(self, to: ResetTo | Literal["current"]) -> dict[TopicPartition, int]:
        """Rewind the pipeline, and return its new offsets.

        The offsets move first, which fails if a worker is running. If the command is interrupted after that,
        workers stop with StateMismatch, and the command can be repeated.
        """
        log, state = self._log, self.state
        found: dict[TopicPartition, int] = {}
        counts = []
        for topic in sorted({place.topic for place in self._offsets}):
            partitions = log.describe_topic(topic).partitions
            counts.append(len(partitions))
            target = (
                to if to != "current" else self._current(topic, [each.start_offset for each in partitions])
            )
            found |= log.reset_offsets(self._group, topic, target, create=True)
        # Recreating the topic here keeps settings such as max_message_bytes, and workers may lack the right.
        replicas = len(state.partitions[0].replicas)
        log.delete_topic(state.name)
        log.create_topic(
            state.name,
            max(counts, default=len(state.partitions)),
            replicas if replicas > _AUTO_REPLICAS else "auto",
            config=state.config,
        )
        return found

    def _current(self, topic: str, starts: list[int]) -> ResetTo:
        places = (TopicPartition(topic, index) for index in range(len(starts)))
        return {place: max(self._offsets.get(place, 0), starts[place.partition]) for place in places}
