"""Console actions that send a new record, or a copy of an existing one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from raftlog.api.extension import READ_COMMITTED, OffsetFinder, cluster_of, partition_of
from raftlog.config import is_compacted
from raftlog.console.actions.action import Action, Plan
from raftlog.console.commands import piped
from raftlog.console.listing import parse_number
from raftlog.console.record_rows import find_rows, record_at
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.record.search import Filter, encode_pattern
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    from raftlog.api.extension import TopicView
    from raftlog.console.site import Site
    from raftlog.record.types import Headers, Record

TIMEOUT_MS: Final = 30_000
"""How long an action waits for topic metadata or an acknowledgement while the user watches the dialog."""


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
    """The record's headers, one ``name=value`` per line."""
    partition: str = ""
    """The partition to send to. If the string is empty, the producer chooses the partition from the key."""

    def _content(self) -> _Content:
        return _Content(
            value=None if self.tombstone else encode_pattern(self.value),
            key=encode_pattern(self.key) if self.key else None,
            headers=tuple(_parse_header(line) for line in self.headers.split("\n") if line.strip()),
            partition=parse_number(self.partition, "partition") if self.partition.strip() else None,
        )

    async def plan(self, site: Site) -> Plan:
        content = self._content()
        topic = await _topic(site, self.topic, content.partition)
        warnings = _check(topic, content) + _invalid_json_warning(content.value)
        return Plan(
            _command(site, self.topic, content), warnings=warnings, destroys=_deletes_key(topic, content)
        )

    async def run(self, site: Site) -> str:
        return await _send(site, self.topic, self._content())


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

    async def _record(self, site: Site) -> Record:
        index = parse_number(self.partition, "partition")
        view = partition_of(await _topic(site, self.topic, index), index)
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
        return record

    async def _content(self, site: Site) -> _Content:
        record = await self._record(site)
        partition = parse_number(self.partition, "partition") if self.to == self.topic else None
        return _Content(
            value=record.value,
            key=record.key,
            headers=record.headers,
            partition=partition,
            timestamp_ms=record.timestamp_ms,
        )

    async def plan(self, site: Site) -> Plan:
        """Return the preview of the copy: the equivalent shell pipeline, and warnings for the user."""
        content = await self._content(site)
        destination = await _topic(site, self.to, content.partition)
        place = f"{int(self.partition)}:{int(self.offset)}"
        read = site.shell.command("raftlog consume --json", [self.topic], [("-p", place)])
        write = site.shell.command("raftlog produce --json", [self.to], [("--by-key", self.to != self.topic)])
        says = (
            "The copy will have the same key, value, headers and timestamp. Consumers receive it as a "
            "new record."
        )
        return Plan(
            f"{read} | {write}",
            says,
            warnings=_check(destination, content),
            # A copy of a tombstone deletes its key if the destination is compacted.
            destroys=_deletes_key(destination, content),
        )

    async def run(self, site: Site) -> str:
        return await _send(site, self.to, await self._content(site))


async def _topic(site: Site, name: str, partition: int | None) -> TopicView:
    """Return a topic. If a partition is given, make sure that the topic has it."""
    if partition is not None:
        await cluster_of(site.log).partition(validate_topic_name(name), partition, timeout=TIMEOUT_MS / 1000)
    return await cluster_of(site.log).topic(validate_topic_name(name), timeout=TIMEOUT_MS / 1000)


def _parse_header(line: str) -> tuple[str, bytes]:
    name, equals, value = line.partition("=")
    if not equals or not name:
        raise ConfigError(f"headers must have one name=value per line, got {line[:40]!r}")
    return name, encode_pattern(value)


def _check(topic: TopicView, content: _Content) -> list[str]:
    """Raise an error if the topic would reject the record. Otherwise return warnings for the user."""
    if is_compacted(topic.config) and content.key is None:
        raise ConfigError(f"topic {topic.name!r} is compacted, so each record needs a key")
    if _deletes_key(topic, content):
        return ["the topic is compacted, so this permanently deletes the key"]
    return []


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

    The command uses a plain input line and options if all parts are printable text, and JSON input otherwise.
    """
    key = _to_json_value(content.key)
    value = _to_json_value(content.value)
    headers = [(name, _to_json_value(data)) for name, data in content.headers]
    texts = [value, "" if key is None else key, *(part for header in headers for part in header)]
    partition_option = ("--partition", content.partition)

    if all(isinstance(text, str) and text.isprintable() for text in texts):
        options = [
            ("--key", key),
            *(("--header", f"{name}={text}") for name, text in headers),
            partition_option,
        ]
        return piped(str(value), site.shell.command("raftlog produce", [topic], options))

    record = {"key": key, "value": value} | ({"headers": headers} if headers else {})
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
