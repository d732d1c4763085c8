"""Builds dead letters and manages dead-letter topics.

A *dead letter* is a copy of a record that the program has said to skip, with headers that say why.

It must be possible to dead-letter any record, since a rejection by the dead-letter topic would stop every
worker that reaches that record. If a dead letter is too large, the topic's size limit is therefore raised. If
that is not enough, the dead letter stores only the record's location.
"""

import logging
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.client.work.work import Output
from raftlog.errors import InvalidRecord, RaftlogError, RecordTooLarge
from raftlog.model.mirror_notes import MIRROR_HEADER
from raftlog.model.task_records import DEAD_LETTER_SUFFIX, DUE_HEADER, ID_HEADER, ONLY_FOR_HEADER
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.types import Headers, Record
from raftlog.util.names import name_with_suffix
from raftlog.util.visible import redact_secrets, start_of_error

log = logging.getLogger("raftlog.client")

ERROR_CHARS_MAX: Final = 1_000
"""Maximum length of the error text in a dead letter. Some errors quote the entire record."""
EXTRA_BYTES: Final = 16 << 10
"""Allowance for the headers that make a dead letter larger than its original record."""
PROCESSOR_HEADER: Final = "dead.kind", b"processor"
"""Marks a dead letter of ``log.process``, which is retried in its group only. Those of release 1.1 lack
it.
"""
TIMER_OFFSET: Final = -1
"""The offset of the record that stands for a timer, in an item and in a dead letter."""
TIMER_HEADER: Final = "dead.timer"
"""A header of the dead letter that is written when a timer fails. Its value says what set the timer:
"function", "window" or "join".
"""
JOIN_TIME_HEADER: Final = "dead.join_time"
"""A header of the dead letter of a join's record, with its event time in milliseconds. The record cannot be
joined once the watermark has passed that time.
"""
_FIRST_ADDED_HEADER: Final = "dead.topic"
_LEFT_OUT: Final = "dead.left_out"
_AUTO_REPLICAS: Final = 3
"""The replication factor that "auto" chooses when there are enough brokers."""


def dead_letter_topic_for(source: str) -> str:
    """Return the name of the default dead-letter topic for a source topic."""
    return name_with_suffix(source, DEAD_LETTER_SUFFIX)


async def exists(cluster: ClusterClient, name: str) -> bool:
    """Return whether the topic currently exists.

    Check this before creating a topic: a create request needs a permission that workers may lack, even if the
    topic already exists.

    Raises:
        PermissionDenied: the user may not describe the topic.
    """
    answer = await cluster.metadata([name], timeout=LOOKUP_TIMEOUT_S)
    cluster.raise_if_denied(answer, name)
    return bool(answer.topics)


async def replication_factor_like(cluster: ClusterClient, sources: Sequence[str]) -> int | str:
    """Return a ``replication_factor`` that makes a new topic at least as durable as these source topics.

    Prefer "auto", which lets the controller add replicas as brokers join. Return a number only if a source
    has more replicas than "auto" would give.
    """
    answer = await cluster.metadata(list(sources), timeout=LOOKUP_TIMEOUT_S)
    most = max(
        (len(partition.replicas) for topic in answer.topics for partition in topic.partitions), default=0
    )
    return most if most > _AUTO_REPLICAS else "auto"


def dead_letter(record: Record, topic: str, group: str, error: BaseException, attempts: int) -> Output:
    """Build a dead letter of ``log.process``."""
    letter = plain_dead_letter(record, topic=topic, group=group, error=error, attempts=attempts)
    return replace(letter, headers=(*letter.headers, PROCESSOR_HEADER))


def plain_dead_letter(record: Record, topic: str, group: str, error: BaseException, attempts: int) -> Output:
    """Build a dead letter: a copy of the record, with extra headers that give its origin and why it
    failed.
    """
    why = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "group": group,
        "attempts": attempts,
        "error": format_error(error),
    }
    added = ((f"dead.{name}", str(value).encode(errors="backslashreplace")) for name, value in why.items())
    return Output(
        record.value, record.key, topic, (*record.headers, *added), timestamp_ms=record.timestamp_ms
    )


def format_error(error: BaseException) -> str:
    """Format an error as its type name and the start of its message.

    Secrets in URLs are redacted, and characters that UTF-8 cannot encode are escaped.
    """
    name = type(error).__name__
    try:
        text = redact_secrets(f"{name}: {error}")
        if isinstance(error, RaftlogError):
            text = start_of_error(text, ERROR_CHARS_MAX)
        return text[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode()
    except Exception:  # noqa: BLE001  str() of a user's exception may raise
        return name


class DeadLetterTopics:
    """Creates and resizes the dead-letter topics of one worker.

    Args:
        cluster: the client on whose event loop this runs.
        sources: the topics whose records may be dead-lettered.
    """

    def __init__(self, cluster: ClusterClient, sources: tuple[str, ...]) -> None:
        self._cluster = cluster
        self._sources = sources
        self._known: set[str] = set()

    async def create(self, name: str) -> None:
        """Create this dead-letter topic if it does not exist."""
        if name in self._known:
            return
        if not await exists(self._cluster, name):
            config = {"max_message_bytes": await self._bytes_max()}
            replicas = await replication_factor_like(self._cluster, self._sources)
            await Admin(self._cluster).create_topic(
                name,
                partitions=1,
                replication_factor=replicas,
                config=config,
                exist_ok=True,
                timeout=CALL_TIMEOUT_S,
            )
        self._known.add(name)

    def forget(self) -> None:
        """Forget which topics are known to exist, because one of them was deleted."""
        self._known.clear()

    async def fix_rejected(self, letter: Output, record: Record, error: RaftlogError) -> Output:
        """Fix a rejected dead letter, by raising the topic's size limit, omitting the payload or adding a
        key.

        Args:
            letter: the dead letter that was built from ``record``.
            error: the reason why it was rejected.

        Returns:
            The dead letter to write on the next attempt.

        Raises:
            RaftlogError: ``error`` itself, if there is no way to fix the dead letter.
        """
        if isinstance(error, RecordTooLarge):
            if await self._raise_size_limit(letter):
                return letter

            first_added = _index_of_added_headers(letter.headers)
            last_name, _ = letter.headers[-1]
            is_already_reduced = first_added == 0 and last_name == _LEFT_OUT
            if not is_already_reduced:
                log.warning("%s; the dead letter will only contain the record's location", error.message)
                left_out = _LEFT_OUT, b"%d bytes" % _size_of(letter)
                headers = (*letter.headers[first_added:], left_out)
                return replace(letter, value=None, key=None, headers=headers)
        elif isinstance(error, InvalidRecord) and letter.key is None:  # a compacted topic needs keys
            return replace(letter, key=_substitute_key(record.topic, record.partition, record.offset))
        raise error

    async def _raise_size_limit(self, letter: Output) -> bool:
        """Raise the size limit of the dead-letter topic if it is too low, and return whether it was raised.

        The source topic's limit may have been raised since, and a record that another client compressed can
        exceed both limits once decompressed.
        """
        name = letter.topic
        assert name is not None, "a dead letter must have a topic"
        wanted = min(max(await self._bytes_max(), _size_of(letter) + EXTRA_BYTES), BATCH_BYTES_LIMIT)
        if await self._limit_of(name) >= wanted:
            return False

        try:
            await Admin(self._cluster).alter_topic(name, {"max_message_bytes": wanted}, CALL_TIMEOUT_S)
            # refresh the limit that the producer has cached
            await self._cluster.metadata([name], timeout=CALL_TIMEOUT_S)
        except RaftlogError as error:
            if error.retriable:
                raise
            log.warning("cannot raise max_message_bytes of the dead-letter topic %r: %s", name, error)
            return False
        return True

    async def _bytes_max(self) -> int:
        """Return the size limit for dead letters: the largest limit of any source topic, plus room for
        headers.
        """
        sizes = [await self._limit_of(name) for name in self._sources]
        return min(max(sizes) + EXTRA_BYTES, BATCH_BYTES_LIMIT)

    async def _limit_of(self, name: str) -> int:
        topic = await self._cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
        return int(topic.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))


def _size_of(letter: Output) -> int:
    """Return the size of a dead letter's key, value and headers, excluding length prefixes."""
    headers = sum(len(name.encode()) + len(value or b"") for name, value in letter.headers)
    return len(letter.value or b"") + len(letter.key or b"") + headers


def _substitute_key(topic: str, partition: int, offset: int) -> bytes:
    return f"{topic}/{partition}/{offset}".encode()


def _index_of_added_headers(headers: Headers) -> int:
    """Return the index of the first header that a dead letter has added. The original record may itself be a
    dead letter, whose headers come earlier.
    """
    return max((at for at, (name, _) in enumerate(headers) if name == _FIRST_ADDED_HEADER), default=0)


def added_headers(letter: Record) -> Headers:
    """Return the headers that a dead letter has added to those of its original record."""
    return letter.headers[_index_of_added_headers(letter.headers) :]


def original_record(letter: Record) -> Record | None:
    """Return the record that a dead letter is a copy of, or None if its headers do not name one."""
    origin = dead_letter_headers(letter)
    # An offset of -1 stands for a timer.
    position = re.fullmatch(
        r"([0-9]{1,9}):(-1|[0-9]{1,18})", f"{origin.get('partition')}:{origin.get('offset')}"
    )
    if position is None or "topic" not in origin:
        return None

    topic = origin["topic"]
    partition, offset = map(int, position.groups())
    # A record without a key may have been given a substitute, so that the dead-letter topic would accept it.
    key = None if letter.key == _substitute_key(topic, partition, offset) else letter.key
    # Keep only the record's own headers. Those that describe the failure were appended to them.
    headers = letter.headers[: _index_of_added_headers(letter.headers)]
    return Record(
        topic,
        partition,
        offset,
        timestamp_ms=letter.timestamp_ms,
        key=key,
        value=letter.value,
        headers=headers,
    )


def dead_letter_headers(letter: Record) -> dict[str, str]:
    """Return the headers that :func:`dead_letter` added, keyed by name without the ``dead.`` prefix."""
    return {
        name.removeprefix("dead."): (value or b"").decode(errors="replace")
        for name, value in letter.headers
        if name.startswith("dead.")
    }


def revived(letter: Record) -> Output:
    """Rebuild the original record from a dead letter, for writing back to its source topic.

    In a queue, the record becomes a new task. That task is due immediately, and does not inherit an id that
    the caller gave to the old task. The header that ``log.mirror`` adds is removed too, or the mirror could
    mistake the record for the last one that it copied.
    """
    dropped = DUE_HEADER, ID_HEADER, ONLY_FOR_HEADER, MIRROR_HEADER
    headers = tuple(
        (name, value)
        for name, value in letter.headers
        if not name.startswith("dead.") and name not in dropped
    )
    return Output(letter.value, letter.key, headers=headers, timestamp_ms=letter.timestamp_ms)
