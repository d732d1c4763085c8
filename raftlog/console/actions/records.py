"""Sends a record, and sends one again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from raftlog.client.extension import READ_COMMITTED, OffsetFinder, cluster_of, partition_of
from raftlog.config import is_compacted
from raftlog.console.actions.action import Action, Plan
from raftlog.console.commands import piped
from raftlog.console.listing import parse_number
from raftlog.console.record_rows import find_rows, record_at
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.names import validate_topic_name
from raftlog.record.search import Filter, encode_pattern

if TYPE_CHECKING:
    from raftlog.client.extension import TopicView
    from raftlog.console.site import Site
    from raftlog.record.types import Headers, Record

TIMEOUT_MS: Final = 30_000
"""So long somebody waits before the page for an acknowledgement."""


class _Content(NamedTuple):
    value: bytes | None
    key: bytes | None
    headers: Headers
    partition: int | None
    timestamp_ms: int | None = None


class SendRecord(Action, frozen=True):
    """``raftlog produce``. Bytes are written as in a search: ``hex:00ff``."""

    topic: str
    key: str = ""
    """Empty: it has none."""
    value: str = ""
    tombstone: bool = False
    """It has no value."""
    headers: str = ""
    """A line ``name=value`` for each."""
    partition: str = ""
    """Empty: by its key."""

    def _content(self) -> _Content:
        return _Content(
            None if self.tombstone else encode_pattern(self.value),
            encode_pattern(self.key) if self.key else None,
            tuple(_header(line) for line in self.headers.split("\n") if line.strip()),
            parse_number(self.partition, "partition") if self.partition.strip() else None,
        )

    async def plan(self, site: Site) -> Plan:
        content = self._content()
        topic = await _topic(site, self.topic)
        warnings = _check(topic, content) + _doubt_json(content.value)
        return Plan(_command(site, self.topic, content), warnings=warnings, destroys=_deletes(topic, content))

    async def run(self, site: Site) -> str:
        return await _send(site, self.topic, self._content())


class SendAgain(Action, frozen=True):
    """``raftlog consume | raftlog produce``: a copy of a record, with its key, headers and time."""

    topic: str
    partition: str
    offset: str
    to: str
    """In the same topic the copy has the same partition, and in another one that of its key."""

    async def _record(self, site: Site) -> Record:
        view = partition_of(await _topic(site, self.topic), parse_number(self.partition, "partition"))
        offset = parse_number(self.offset, "offset")
        frames, aborted = await OffsetFinder(cluster_of(site.log), READ_COMMITTED).read_at(view, offset, 1)
        is_read = find_rows(
            frames, aborted, view.index, offset, offset + 1, Filter(None, None), rows_max=1
        ).rows
        found = record_at(frames, offset) if is_read else None
        if found is None:
            raise OffsetOutOfRange(f"{view} has no record at offset {offset} that consumers get")
        return found

    async def _content(self, site: Site) -> _Content:
        found = await self._record(site)
        partition = parse_number(self.partition, "partition") if self.to == self.topic else None
        return _Content(found.value, found.key, found.headers, partition, found.timestamp_ms)

    async def plan(self, site: Site) -> Plan:
        content, to = await self._content(site), await _topic(site, self.to)
        place = f"{int(self.partition)}:{int(self.offset)}"
        read = site.shell.command("raftlog consume --json", [self.topic], [("-p", place)])
        write = site.shell.command("raftlog produce --json", [self.to], [("--by-key", self.to != self.topic)])
        says = "The copy has the same key, value, headers and time. Consumers get it as a new record."
        return Plan(f"{read} | {write}", says, _check(to, content), _deletes(to, content))

    async def run(self, site: Site) -> str:
        return await _send(site, self.to, await self._content(site))


async def _topic(site: Site, name: str) -> TopicView:
    return await cluster_of(site.log).topic(validate_topic_name(name), timeout=TIMEOUT_MS / 1000)


def _header(line: str) -> tuple[str, bytes]:
    name, equals, value = line.partition("=")
    if not equals or not name:
        raise ConfigError(f"headers: the line {line[:40]!r} is not name=value")
    return name, encode_pattern(value)


def _check(topic: TopicView, content: _Content) -> list[str]:
    """Refuse what the topic does not take, and return warnings."""
    if content.partition is not None:
        partition_of(topic, content.partition)
    if is_compacted(topic.config) and content.key is None:
        raise ConfigError(f"topic {topic.name!r} is compacted, so each record needs a key")
    return ["the topic is compacted, so this deletes the key for good"] if _deletes(topic, content) else []


def _deletes(topic: TopicView, content: _Content) -> bool:
    return content.value is None and is_compacted(topic.config)


def _doubt_json(value: bytes | None) -> list[str]:
    """A record cannot be taken back, and one with a missing quote may stop its consumers."""
    if value is not None and value.lstrip().startswith((b"{", b"[")):
        try:
            msgspec.json.decode(value, type=msgspec.Raw)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return ["the value begins like JSON, but is none; it is sent as it is"]
    return []


def _command(site: Site, topic: str, content: _Content) -> str:
    """With a plain line and options if these can say it, and otherwise with a line of JSON."""
    key, value = _text(content.key), _text(content.value)
    headers = [(name, _text(each)) for name, each in content.headers]
    texts = [value, "" if key is None else key, *(part for header in headers for part in header)]
    to = ("--partition", content.partition)
    if all(isinstance(each, str) and each.isprintable() for each in texts):
        options = [("--key", key), *(("--header", f"{name}={each}") for name, each in headers), to]
        return piped(str(value), site.shell.command("raftlog produce", [topic], options))
    record = {"key": key, "value": value} | ({"headers": headers} if headers else {})
    command = site.shell.command("raftlog produce --json", [topic], [to])
    return piped(msgspec.json.encode(record).decode(), command)


def _text(data: bytes | None) -> str | dict[str, bytes] | None:
    """As ``raftlog produce --json`` reads it."""
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError as error:
        return {"base64": error.object}


async def _send(site: Site, topic: str, content: _Content) -> str:
    async with site.log.producer(delivery_timeout_ms=TIMEOUT_MS, max_block_ms=TIMEOUT_MS) as producer:
        written = await (await producer.send(topic, *content))
    return f"The record is in {topic}, partition {written.partition}, at offset {written.offset:,}."
