"""Dead letters: the records for which the function of ``log.process`` keeps raising, and the topics that they
go to.

Whatever is in a topic can become one. If the dead-letter topic refused a record, every worker that comes to
it would end there. So its limit is raised, and if that does not help, the letter only says where the record
is.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient, raise_refusal
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.processing.work import Output
from raftlog.client.producer.core import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.errors import InvalidRecord, RaftlogError, RecordTooLarge
from raftlog.names import name_with_ending
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.task_records import DEAD_ENDING, DUE_HEADER, ID_HEADER
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

ERROR_CHARS_MAX: Final = 1_000
"""How much of an error's text a dead letter has. Some errors quote the whole record."""
EXTRA_BYTES: Final = 16 << 10
"""By how much a dead letter may be larger than its record."""
_HEADERS: Final = 6
"""How many headers a dead letter has besides those of its record."""
_LEFT_OUT: Final = "dead.left_out"
_AUTO_REPLICAS: Final = 3
"""How many replicas "auto" gives, if there are enough brokers."""


def topic_for(source: str) -> str:
    """The dead-letter topic of a source, unless ``dead_letters`` names one."""
    return name_with_ending(source, DEAD_ENDING)


async def exists(cluster: ClusterClient, name: str) -> bool:
    """Whether there is such a topic now. To create it, even if it exists, takes a permission that workers
    need not have.

    Raises:
        PermissionDenied: the user may not know.
    """
    answer = await cluster.metadata([name], timeout=LOOKUP_TIMEOUT_S)
    raise_refusal(answer, name)
    return bool(answer.topics)


async def replicas_as(cluster: ClusterClient, sources: Sequence[str]) -> int | str:
    """The ``replication_factor`` of a topic that must not be lost sooner than these. It is "auto" unless one
    of them has more replicas than that gives: then the controller adds replicas when brokers come."""
    answer = await cluster.metadata(list(sources), timeout=LOOKUP_TIMEOUT_S)
    most = max((len(each.replicas) for topic in answer.topics for each in topic.partitions), default=0)
    return most if most > _AUTO_REPLICAS else "auto"


def dead_letter(record: Record, topic: str, group: str, error: BaseException, attempts: int) -> Output:
    """The record as it is, with headers that say why it is dead."""
    why = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "group": group,
        "attempts": attempts,
        "error": text_of(error),
    }
    added = ((f"dead.{name}", str(value).encode(errors="backslashreplace")) for name, value in why.items())
    return Output(
        record.value, record.key, topic, (*record.headers, *added), timestamp_ms=record.timestamp_ms
    )


def text_of(error: BaseException) -> str:
    """The name of an error, and the beginning of what it says, in characters that a log can write."""
    name = type(error).__name__
    try:
        return f"{name}: {error}"[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode()
    except Exception:  # noqa: BLE001  a user's error may not be able to say what it is
        return name


class DeadLetterTopics:
    """The dead-letter topics of one worker.

    Args:
        cluster: the client on whose event loop this runs.
        sources: the topics whose records may come.
    """

    def __init__(self, cluster: ClusterClient, sources: tuple[str, ...]) -> None:
        self._cluster = cluster
        self._sources = sources
        self._known: set[str] = set()

    async def create(self, name: str) -> None:
        """Make sure that there is such a topic."""
        if name in self._known:
            return
        if not await exists(self._cluster, name):
            config = {"max_message_bytes": await self._bytes_max()}
            replicas = await replicas_as(self._cluster, self._sources)
            await Admin(self._cluster).create_topic(name, 1, replicas, config, True, CALL_TIMEOUT_S)
        self._known.add(name)

    def forget(self) -> None:
        """Look for the topics again: somebody has deleted one."""
        self._known.clear()

    async def refit(self, letter: Output, record: Record, error: RaftlogError) -> Output:
        """Do something about a letter that cannot be written.

        Args:
            letter: of this record.
            error: why it was refused.

        Returns:
            What to write now.

        Raises:
            RaftlogError: ``error``, if there is nothing left to do.
        """
        if isinstance(error, RecordTooLarge):
            if await self._make_room(letter):
                return letter
            if len(letter.headers) != _HEADERS + 1 or letter.headers[-1][0] != _LEFT_OUT:
                log.warning("%s; its dead letter only says where it is", error.message)
                left_out = _LEFT_OUT, b"%d bytes" % _size_of(letter)
                headers = (*letter.headers[-_HEADERS:], left_out)
                return replace(letter, value=None, key=None, headers=headers)
        elif isinstance(error, InvalidRecord) and letter.key is None:  # a compacted topic needs keys
            return replace(letter, key=f"{record.topic}/{record.partition}/{record.offset}".encode())
        raise error

    async def _make_room(self, letter: Output) -> bool:
        """Raise the limit of the letter's topic, if that is too low. Somebody may have raised that of its
        source, and a record that another client has compressed may be larger than both."""
        name = letter.topic
        assert name is not None, "a dead letter has a topic"
        wanted = min(max(await self._bytes_max(), _size_of(letter) + EXTRA_BYTES), BATCH_BYTES_LIMIT)
        if await self._limit_of(name) >= wanted:
            return False
        try:
            await Admin(self._cluster).alter_topic(name, {"max_message_bytes": wanted}, CALL_TIMEOUT_S)
            await self._cluster.metadata([name], timeout=CALL_TIMEOUT_S)  # the producer has to know it, too
        except RaftlogError as error:
            if error.retriable:
                raise
            log.warning("the dead-letter topic %r takes no larger records: %s", name, error)
            return False
        return True

    async def _bytes_max(self) -> int:
        """The largest dead letter: the largest record of any source, and its headers."""
        sizes = [await self._limit_of(name) for name in self._sources]
        return min(max(sizes) + EXTRA_BYTES, BATCH_BYTES_LIMIT)

    async def _limit_of(self, name: str) -> int:
        topic = await self._cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
        return int(topic.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))


def _size_of(letter: Output) -> int:
    """Bytes of a dead letter, without what encodes their lengths."""
    headers = sum(len(name.encode()) + len(value or b"") for name, value in letter.headers)
    return len(letter.value or b"") + len(letter.key or b"") + headers


def why_dead(letter: Record) -> dict[str, str]:
    """What :func:`dead_letter` has added to a record, by the names that follow ``dead.``."""
    return {
        name.removeprefix("dead."): (value or b"").decode(errors="replace")
        for name, value in letter.headers
        if name.startswith("dead.")
    }


def revived(letter: Record) -> Output:
    """The record that has become this dead letter, for the topic from which it came. As a task it is a new
    one: it is due at once, and its caller's id goes on naming the old one."""
    headers = tuple(
        each
        for each in letter.headers
        if not each[0].startswith("dead.") and each[0] not in (DUE_HEADER, ID_HEADER)
    )
    return Output(letter.value, letter.key, headers=headers, timestamp_ms=letter.timestamp_ms)
