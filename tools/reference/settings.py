"""Generates the reference page for settings from their docstrings."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftlog import kafka_settings
from raftlog.config import (
    BrokerConfig,
    ConsumerConfig,
    ProcessConfig,
    ProducerConfig,
    QueueConfig,
    Settings,
    TopicConfig,
)
from raftlog.kafka.setting_texts import docstrings
from raftlog.security.settings import SecurityConfig
from raftlog.serve.settings import TaskQueueConfig
from tools.reference.kafka_defaults import KAFKA_DEFAULTS, SIMILAR_KAFKA_SETTINGS
from tools.reference.markdown import inline, joined, sentence, table

MODELS: Final[dict[str, type[Settings]]] = {
    "producer": ProducerConfig,
    "consumer": ConsumerConfig,
    "process": ProcessConfig,
    "queue": QueueConfig,
    "topic": TopicConfig,
    "broker": BrokerConfig,
    "security": SecurityConfig,
    "serve": TaskQueueConfig,
}
"""Maps each placeholder in the page template to the settings class that is documented there."""
EFFECTIVE_STORED_SETTINGS: Final = (
    "local.retention.bytes",
    "local.retention.ms",
    "errors.deadletterqueue.group.enable",
    "flush.messages",
)
"""Topic settings that are stored in Kafka's notation and, unlike the other stored ones, have an effect."""
_UNITS: Final = {
    "ms": (("day", 86_400_000), ("min", 60_000), ("s", 1000), ("ms", 1)),
    "s": (("s", 1),),
    "bytes": (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)),
}
_PAGE: Final = """\
# Settings

All settings, with their defaults. `none` means: no limit, or not set. Times and sizes may be written with a
unit: `500ms`, `90s`, `30m`, `2h`, `7d`, `1h30m`; `500MB`, `1GB` (10⁹ bytes), `1GiB` (2³⁰). In Python a
`timedelta` does too. A bare number is milliseconds if the name has `_ms`, bytes if it has `_bytes`, and
seconds for all other times.

Kafka's dotted names work for producers, consumers and topics, too: `log.producer(linger_ms=0)` is
`log.producer(**{{"linger.ms": 0}})`. Each entry has Kafka's name, and Kafka's default where that is
another one. An unknown name is a `ConfigError` that suggests the right one.

In Python, settings are arguments, as in `log.consumer("orders", group="billing")`, or a dictionary, as in
`log.create_topic("orders", config={{"retention_ms": "1h"}})` and
`raftlog.start(config={{"kafka_port": 9092}})`.
In a shell, `raftlog topics create`, `raftlog topics alter`, `raftlog start` and `raftlog security` take
`--config NAME=VALUE`. The [API](api.md) and the [commands](commands.md) have the arguments that are no
settings, and [environment variables](environment.md) a page of their own.

## Producers

{producer}

## Consumers

{consumer}

## `log.process`

{process}

## Queues

{queue}

## Topics

`log.alter_topic` and `raftlog topics alter` change them while a topic is in use, except for `segment_bytes`,
`flush`, and, with `flush="interval"`, `flush_interval_ms`. The number of partitions and of replicas are
arguments of `log.create_topic`.

{topic}

## Brokers

They hold for all brokers of a cluster, from its start on: a running cluster needs `raftlog shutdown` first.

{broker}

## The cluster's security

`raftlog security` shows and changes them while the cluster runs; in Python, `log.describe_security` and
`log.alter_security`.

{security}

## Ray Serve's adapter

The keys of `adapter_config`: see [Ray Serve](../SERVE.md).

{serve}

## What Kafka has and raftlog has not

Settings of producers, consumers and brokers are refused with these words. Those of topics are stored, because
tools set them and look for them.

{missing}
"""


def page() -> str:
    missing = table(["Kafka's setting", "here"], _missing())
    return _PAGE.format(missing=missing, **{place: joined(_entries(place)) for place in MODELS})


def as_text(unit_of_number: str | None, value: object) -> str:
    """Format a default value for readers, with its unit."""
    if value is None:
        return "none"
    if isinstance(value, (str, Path)):
        return str(value)
    if isinstance(value, (dict, tuple)) and not value:
        return "empty"
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return str(value).lower()
    for unit, size in _UNITS.get(unit_of_number or "", ()):
        if value >= size and value % size == 0:
            count = int(value // size)
            return f"{count} {unit}{'s' if unit == 'day' and count > 1 else ''}"
    return f"{value} {unit_of_number}" if unit_of_number in ("ms", "s") else str(value)


def kafka_name_of(model: type[Settings], name: str) -> str:
    """Return Kafka's name for a setting that both raftlog and Kafka have."""
    return {ours: theirs for theirs, ours in model.kafka_names.items()}.get(name, name.replace("_", "."))


def _entries(place: str) -> Iterator[str]:
    model = MODELS[place]
    for name, field in model.model_fields.items():
        default = as_text(
            model.unit_of(name), None if field.is_required() or field.default_factory else field.default
        )
        if name in KAFKA_DEFAULTS[place]:
            theirs, other = kafka_name_of(model, name), KAFKA_DEFAULTS[place][name]
        else:
            theirs, other = SIMILAR_KAFKA_SETTINGS.get(name, ("", "")) if place == "broker" else ("", "")
        differs = f" (default: {other})" if other and other != default else ""
        yield _entry(name, inline(docstrings(model)[name]), default, theirs and f"`{theirs}`{differs}")
    for name in EFFECTIVE_STORED_SETTINGS if place == "topic" else ():
        stored = kafka_settings.STORED[name]
        yield _entry(name.replace(".", "_"), sentence(inline(stored.meaning)), stored.default, f"`{name}`")


def _entry(name: str, text: str, default: str, in_kafka: str) -> str:
    return f"### `{name}`\n\n{text}\n\nDefault: {default}." + (in_kafka and f" In Kafka: {in_kafka}.")


def _missing() -> Iterator[list[str]]:
    """Yield table rows for the Kafka settings that raftlog does not support, with the explanation for
    each.
    """
    names: dict[str, list[str]] = {}
    for refused in (kafka_settings.PRODUCER, kafka_settings.CONSUMER, kafka_settings.BROKER):
        for name, reason in refused.items():
            names.setdefault(reason, []).append(f"`{name}`")
    for name, each in kafka_settings.STORED.items():
        if name in EFFECTIVE_STORED_SETTINGS:
            continue
        only = "never" if each.default.isdigit() else each.default or "nothing"
        reason = f"of topics: {each.meaning}" + (
            f"; only `{only}` is accepted" if each.rejection_reason else ""
        )
        names.setdefault(reason, []).append(f"`{name}`")
    for reason, same in names.items():
        yield [", ".join(dict.fromkeys(same)), reason]
