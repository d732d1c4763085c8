"""RPCs with which an administrator's client copies topics from the archive.

Between BeginRestore and FinishRestore, brokers reject all other reads and writes of the topics with Busy, as
well as requests for groups' offsets in them. Every request can be repeated.
"""

from typing import Final

from raftlog.model.restores import Restore
from raftlog.net.rpc import Empty, Request, Struct
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_metadata import CreateTopicRequest

RESTORED_BATCHES_MAX: Final = 256
"""The number of batches that one request may carry."""


class RestoresResponse(Struct, frozen=True):
    restores: dict[str, Restore]
    """Maps the name of each restored topic to a record of where it was restored from."""
    version: int
    """The version of the metadata."""


class DescribeRestoresRequest(Request[RestoresResponse], frozen=True):
    """Asks the metadata leader which topics were restored, or are being restored."""

    api = 180
    response = RestoresResponse


class BeginRestoreRequest(Request[RestoresResponse], frozen=True):
    """Begins a restore. In one atomic step, it deletes the topics whose ids are in ``replaced``, and creates
    ``topics``. Clients cannot use the new topics until the restore has finished.
    """

    topics: list[tuple[CreateTopicRequest, Restore]]
    replaced: list[bytes]

    api = 181
    response = RestoresResponse


class RestoreBatchesResponse(Struct, frozen=True):
    end_offset: int


class RestoreBatchesRequest(Request[RestoreBatchesResponse], frozen=True):
    """Appends the batches in the payload to a partition that is being restored, and returns the partition's
    end offset.

    A batch is appended only if its base offset equals the partition's end offset, so a retry creates no
    duplicates.
    """

    topic_id: bytes
    partition: int
    log_start: int = 0
    """Before appending, the broker deletes the partition's records below this offset."""

    api = 182
    response = RestoreBatchesResponse


class RestoreOffsetsRequest(Request[Empty], frozen=True):
    """Commits a group's offsets in topics that are being restored. Unlike a normal commit, this works while
    the group has members.
    """

    topic_id: bytes
    partition: int
    group_id: str
    offsets: list[GroupOffset]
    is_native: bool
    """Whether raftlog's own client committed the original offsets. Such offsets are kept for longer than
    those of Kafka clients.
    """

    api = 183
    response = Empty


class FinishRestoreRequest(Request[RestoresResponse], frozen=True):
    """Finishes a restore, by making all of the restored topics available to clients in one atomic step."""

    topic_ids: list[bytes]

    api = 184
    response = RestoresResponse
