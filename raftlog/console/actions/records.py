"""Console actions that send a new record, or a copy of an existing one."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from raftlog.api.extension import (
    READ_COMMITTED,
    RECORD_OVERHEAD,
    OffsetFinder,
    cluster_of,
    partition_of,
    too_large,
)
from raftlog.client.admin.previews.preview import topic_identity
from raftlog.config import TopicConfig, is_compacted
from raftlog.console.actions.action import Action, Confirmation, Plan
from raftlog.console.commands import piped
from raftlog.console.listing import parse_number
from raftlog.console.record_rows import find_rows, record_at
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.record.batch import BATCH_HEADER_BYTES
from raftlog.record.codec import check_timestamp
from raftlog.util.names import validate_topic_name
from raftlog.util.record_search import Filter, encode_pattern

if TYPE_CHECKING:
    from raftlog.api.extension import PartitionView, TopicView
    from raftlog.console.site import Site
    from raftlog.record.types import Headers, Record

TIMEOUT_MS: Final = 30_000
"""How long an action waits for topic metadata or an acknowledgement while the user watches the dialog."""
_WORD_MAX: Final = 10_000
"""Longer keys and headers go into a command's input, because the size of an argument is limited."""


class _Content(NamedTuple):
    value: bytes | None
    key: bytes | None
    headers: Headers
    partition: int | None
    timestamp_ms: int | None = None


class SendRecord(Action, frozen=True):
    """Sends one record, like ``raftlog produce``. The user enters binary data in the form ``hex:00ff``."""

    topic: str
    key: str = ""
    """The record's key. An empty string means that the record has no key."""
    value: str = ""
    tombstone: bool = False
    """Whether to send a tombstone, which is a record without a value."""
    headers: str = ""
    """The record's headers, one ``name=value`` or one JSON pair, such as ``["name", null]``, per line."""
    partition: str = ""
    """The partition to send to. If the string is empty, the producer chooses the partition from the key."""
    timestamp: str = ""
    """The timestamp in milliseconds since the epoch. An empty string means the time of sending."""

    def _content(self) -> _Content:
        return _Content(
            value=None if self.tombstone else encode_pattern(self.value),
            key=encode_pattern(self.key) if self.key else None,
            headers=tuple(_parse_header(line) for line in self.headers.split("\n") if line.strip()),
            partition=parse_number(self.partition, "partition") if self.partition.strip() else None,
            timestamp_ms=parse_number(self.timestamp, "timestamp") if self.timestamp else None,
        )

    async def plan(self, site: Site) -> Plan:
        content = self._content()
        topic = await _topic(site, self.topic, content.partition)
        says = "The value is empty. " if content.value == b"" else ""
        command = _command(site, self.topic, content)
        return _plan(site, topic, content, command, says, _invalid_json_warning(content.value))


class SendAgain(Action, frozen=True):
    """Sends a copy of a record with the same key, value, headers and timestamp.

    The equivalent shell command is ``raftlog consume | raftlog produce``.
    """

    topic: str
    partition: str
    offset: str
    to: str
    """The destination topic. A copy in the same topic keeps its partition. In another topic, the key
    determines the partition.
    """
    timestamp: str = ""
    """The timestamp of the record that the user is looking at, which tells it from a recreated topic's."""

    async def _record(self, site: Site, view: PartitionView) -> Record:
        offset = parse_number(self.offset, "offset")
        frames, aborted = await OffsetFinder(cluster_of(site.log), READ_COMMITTED).read_at(view, offset, 1)

        # ``record_at`` also returns aborted records, so first check that a consumer would see this one.
        no_filter = Filter(None, None)
        is_visible = find_rows(
            frames, aborted, view.index, first=offset, end=offset + 1, record_filter=no_filter, rows_max=1
        ).rows
        record = record_at(frames, offset) if is_visible else None
        if record is None:
            raise OffsetOutOfRange(f"{view} has no record at offset {offset} that is visible to consumers")
        if self.timestamp not in ("", str(record.timestamp_ms)):
            raise ConfigError(
                f"{view} has another record at offset {offset} than the one shown, because the topic was "
                "created again: reload the page"
            )
        return record

    async def plan(self, site: Site) -> Plan:
        index = parse_number(self.partition, "partition")
        source = await _topic(site, self.topic, index)
        record = await self._record(site, partition_of(source, index))
        partition = index if self.to == self.topic else None
        content = _Content(record.value, record.key, record.headers, partition, record.timestamp_ms)
        destination = await _topic(site, self.to, partition)

        place = f"{index}:{record.offset}"
        read = site.shell.command("raftlog consume --json", [self.topic], [("-p", place)])
        write = site.shell.command("raftlog produce --json", [self.to], [("--by-key", self.to != self.topic)])
        says = "Consumers receive the copy as a new record, with the same key, value and headers. "
        plan = _plan(site, destination, content, f"{read} | {write}", says)
        return replace(plan, basis={**plan.basis, **topic_identity(source.name, source.topic_id)})


async def _topic(site: Site, name: str, partition: int | None) -> TopicView:
    """Return a topic as it is now. If a partition is given, make sure that the topic has it."""
    cluster = cluster_of(site.log)
    topic = await cluster.current_topic(validate_topic_name(name), timeout=TIMEOUT_MS / 1000)
    if partition is not None:
        await cluster.partition(name, partition, timeout=TIMEOUT_MS / 1000)
    return topic


def _parse_header(line: str) -> tuple[str, bytes | None]:
    value: str | None
    name, equals, value = line.partition("=")
    is_valid = bool(equals and name)
    if line.startswith("["):
        with suppress(msgspec.DecodeError):
            name, value = msgspec.json.decode(line, type=tuple[str, str | None])
            is_valid = True
    if not is_valid:
        raise ConfigError(f'headers must have one name=value or ["name", null] per line, got {line[:40]!r}')
    return name, None if value is None else encode_pattern(value)


def _plan(
    site: Site, topic: TopicView, content: _Content, command: str, says: str, warnings: Sequence[str] = ()
) -> Plan:
    """Return the plan that sends this content. Raise an error if the topic would reject it."""
    _check(topic, content)
    deletes_key = _deletes_key(topic, content)
    if deletes_key:
        warnings = ["the topic is compacted, so this permanently deletes the key", *warnings]

    if content.partition is not None:
        where = f"partition {content.partition}"
    else:
        where = "any partition" if content.key is None else "the partition of its key"
    if content.timestamp_ms is None:
        when = "the current time"
    elif topic.config.get("message_timestamp_type") == "LogAppendTime":
        when = "the current time, because the topic has LogAppendTime"
    else:
        when = "the original's timestamp"

    async def apply(_: Confirmation) -> str:
        return await _send(site, topic.name, content)

    return Plan(
        basis={**topic_identity(topic.name, topic.topic_id), "the record's timestamp": when},
        apply=apply,
        command=command,
        says=f"{says}The record is written to {where}, with {when}.",
        warnings=warnings,
        destroys=deletes_key,
    )


def _check(topic: TopicView, content: _Content) -> None:
    if is_compacted(topic.config) and content.key is None:
        raise ConfigError(f"topic {topic.name!r} is compacted, so each record needs a key")
    if content.timestamp_ms is not None:
        check_timestamp(content.timestamp_ms)

    parts = [content.key, content.value, *(part for header in content.headers for part in header)]
    size = RECORD_OVERHEAD + sum(len(part or b"") for part in parts)
    size_max = topic.config.get("max_message_bytes", TopicConfig.model_fields["max_message_bytes"].default)
    if size + BATCH_HEADER_BYTES > size_max:
        raise too_large(size, size_max, topic.name)


def _deletes_key(topic: TopicView, content: _Content) -> bool:
    return content.value is None and is_compacted(topic.config)


def _invalid_json_warning(value: bytes | None) -> list[str]:
    """Return a warning if the value looks like JSON but does not parse.

    A record cannot be withdrawn once it is sent, and a missing quote may break its consumers.
    """
    if value is not None and value.lstrip().startswith((b"{", b"[")):
        try:
            msgspec.json.decode(value, type=msgspec.Raw)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return ["the value looks like JSON but is not valid JSON; it will be sent unchanged"]
    return []


def _command(site: Site, topic: str, content: _Content) -> str:
    """Build the ``raftlog produce`` command that sends this record.

    The command uses a plain input line and options if that is unambiguous, and JSON input otherwise.
    """
    key = _to_json_value(content.key)
    value = _to_json_value(content.value)
    headers = [(name, _to_json_value(data)) for name, data in content.headers]
    texts = [value, "" if key is None else key, *(part for header in headers for part in header)]
    partition_option = ("--partition", content.partition)

    # ``raftlog produce`` takes a line that begins like a list for a whole JSON file, and rejects it.
    is_plain = (
        all(isinstance(text, str) and text.isprintable() and len(text) < _WORD_MAX for text in texts)
        and all(name and "=" not in name for name, _ in headers)
        and "" not in (key, str(value).strip())
        and not str(value).lstrip().startswith("[")
    )
    if is_plain and content.timestamp_ms is None:
        options = [
            ("--key", key),
            *(("--header", f"{name}={text}") for name, text in headers),
            partition_option,
        ]
        return piped(str(value), site.shell.command("raftlog produce", [topic], options))

    record: dict[str, object] = {"key": key, "value": value}
    if headers:
        record["headers"] = headers
    if content.timestamp_ms is not None:
        record["timestamp_ms"] = content.timestamp_ms
    command = site.shell.command("raftlog produce --json", [topic], [partition_option])
    return piped(msgspec.json.encode(record).decode(), command)


def _to_json_value(data: bytes | None) -> str | dict[str, bytes] | None:
    """Convert bytes to the form that ``raftlog produce --json`` reads: a string, or base64 if not UTF-8."""
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError as error:
        return {"base64": error.object}


async def _send(site: Site, topic: str, content: _Content) -> str:
    async with site.log.producer(delivery_timeout_ms=TIMEOUT_MS, max_block_ms=TIMEOUT_MS) as producer:
        delivery = await producer.send(topic, *content)
        written = await delivery
    return f"The record was written to {topic}, partition {written.partition}, at offset {written.offset:,}."
