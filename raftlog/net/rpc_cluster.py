"""Rpcs that change a running cluster, and those of the controller, which carries the changes out.

As in ``rpc``, new fields are added at the end.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.net.rpc import BrokerRow, Request, Struct


class ImageResponse(Struct, frozen=True):
    """Payload: a snapshot of the metadata, or the entries that the sender lacks; empty if it lacks none."""

    version: int
    """Applied index of the metadata group at its leader."""
    heard: list[int]
    """Brokers that it reaches and hears, including itself."""
    voters: tuple[int, ...] = ()
    """Brokers that vote in the metadata group."""
    term: int = 0
    are_entries: bool = False
    """The payload has frames of the metadata's log."""


class ImageRequest(Request[ImageResponse], frozen=True):
    """From a controller to the leader of the metadata group: send the metadata, unless it is still at index
    ``known``."""

    known: int
    term: int = 0
    """Of the leader that has sent these. Only that one answers with entries."""

    api = 21
    response = ImageResponse


UNCHANGED: Final = -1


class AlterTopicResponse(Struct, frozen=True):
    version: int
    partitions: int
    """How many there are now."""


class AlterTopicRequest(Request[AlterTopicResponse], frozen=True):
    """To the leader of the metadata group: add partitions to a topic, or change its replication factor."""

    name: str
    partitions: int = UNCHANGED
    """Number of partitions afterwards. New ones are created at once."""
    replication_factor: int = UNCHANGED
    """0 means "auto". The controller adds or removes the replicas later."""
    allow_key_reorder: bool = False
    """Confirms that records of one key may be in two partitions from now on."""
    assignment: tuple[tuple[int, ...], ...] = ()
    """Of the new partitions, as in CreateTopicRequest."""

    api = 22
    response = AlterTopicResponse


class ConfigureTopicResponse(Struct, frozen=True):
    version: int
    config: dict[str, Any]
    """All settings that are set explicitly now."""


class ConfigureTopicRequest(Request[ConfigureTopicResponse], frozen=True):
    """To the leader of the metadata group: change settings of a topic."""

    name: str
    config: dict[str, Any]
    """Setting -> value; None: its default."""
    replace: bool = False
    """Settings that are not named get their defaults, except those that cannot change."""

    api = 25
    response = ConfigureTopicResponse


OFFSET_END: Final = -1


class DeleteRecordsResponse(Struct, frozen=True):
    log_start: int
    """The lowest offset that can still be read."""


class DeleteRecordsRequest(Request[DeleteRecordsResponse], frozen=True):
    """To the leader of the partition: delete its records below ``offset``; OFFSET_END: all that are
    committed."""

    topic_id: bytes
    partition: int
    offset: int

    api = 26
    response = DeleteRecordsResponse


class DrainResponse(Struct, frozen=True):
    version: int


class DrainRequest(Request[DrainResponse], frozen=True):
    """To the leader of the metadata group: move all replicas away from these brokers, or stop doing so."""

    brokers: list[int]
    draining: bool

    api = 23
    response = DrainResponse


class LedRow(Struct, frozen=True):
    """A partition that a broker leads."""

    replica_id: int
    """Of the leader."""
    voters: tuple[int, ...]
    """Replica ids of the configuration in force."""
    bytes: int
    """Approximate size of a replica on disk."""
    changes: bool
    """Whether the configuration is joint or has learners."""


class ReportResponse(Struct, frozen=True):
    broker: BrokerRow
    leads: list[LedRow]
    """Empty if ``digest`` is the known one."""
    digest: bytes = b""
    """Of what the broker leads, with rough sizes."""
    held_bytes: int = 0
    free_bytes: int | None = None
    """What the archive has too counts as free, and not as held."""
    processor_ms: int = 0
    """Processor time of its process so far."""


class ReportRequest(Request[ReportResponse], frozen=True):
    """From a controller to each broker: which partitions do you lead?"""

    known: bytes = b""
    """The digest of its last answer."""

    api = 24
    response = ReportResponse
