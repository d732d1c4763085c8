"""Generates the reference page for settings from their docstrings."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftlog.config import (
    BrokerConfig,
    ConsumerConfig,
    ProcessConfig,
    ProducerConfig,
    QueueConfig,
    Settings,
    TopicConfig,
    kafka_settings,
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
TEST_HOOKS: Final = ("on_step",)
"""Settings that exist for raftlog's own tests. They keep working, but users are not shown them."""
_DERIVED_DEFAULTS: Final = {
    ("producer", "acks"): '{default}, or 0 with `semantics="at-most-once"`',
    ("consumer", "on_lost"): "the value of `on_revoked`",
    ("process", "batch_records"): "not set",
    ("process", "dead_letters"): "the name of the source topic, followed by `.dead`",
    ("process", "failures_max"): "a limit that depends on the other settings",
    ("process", "retries"): "not set",
    ("process", "transactional_id"): "a new id at each start",
    ("queue", "dead_letters"): "the name of the queue, followed by `.dead`",
    ("queue", "failures_max"): "a limit that depends on the other settings",
    ("queue", "result_serde"): "the value of `serde`",
    ("queue", "retries"): "not set",
    ("broker", "tls_ca_file"): "the cluster's own certificate authority",
    ("serve", "cluster"): "the value of `RAFTLOG_CLUSTER`, or `default` if that variable is not set",
}
"""Describes the defaults that depend on other settings or are computed at run time, by section and name.

``{default}`` stands for the default that the settings class declares.
"""
_UNITS: Final = {
    "ms": (("day", 86_400_000), ("min", 60_000), ("s", 1000), ("ms", 1)),
    "s": (("s", 1),),
    "bytes": (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)),
}
_PAGE: Final = """\
# Settings

This page lists all settings with their defaults. A default of `none` means that the setting is not set, or
that there is no limit.

You can write a time with a unit, as in `500ms`, `90s`, `30m`, `2h`, `7d` or `1h30m`. In Python, you can also
pass a `timedelta`. Sizes take units too, as in `500MB`, `1GB` (10⁹ bytes) or `1GiB` (2³⁰ bytes). A number
without a unit means milliseconds if the setting's name contains `_ms`, and bytes if it contains `_bytes`. For
all other times, a number without a unit means seconds.

Producers, consumers and topics also accept Kafka's names, which contain dots. For example,
`log.producer(**{{"linger.ms": 0}})` is the same as `log.producer(linger_ms=0)`. If Kafka has an equivalent
setting, the entry below gives its name, and also its default if that differs from raftlog's. An unknown name
raises a `ConfigError` that suggests a similar valid name.

In Python, you pass most settings as keyword arguments, as in `log.consumer("orders", group="billing")`.
The settings of topics and brokers go into a dictionary, as in
`log.create_topic("orders", config={{"retention_ms": "1h"}})` and
`raftlog.start(config={{"kafka_port": 9092}})`. In a shell, pass `--config NAME=VALUE` to
`raftlog topics create`, `raftlog topics alter`, `raftlog start` or `raftlog security`.

Arguments that are not settings are described in the [API reference](api.md) and the
[command reference](commands.md). [Environment variables](environment.md) have their own page.

## Producers

{producer}

## Consumers

{consumer}

## `log.process`

{process}

## Queues

{queue}

## Topics

You can change a topic's settings while it is in use, with `log.alter_topic` or `raftlog topics alter`.
However, you cannot change `segment_bytes` or `flush`. If the topic has `flush="interval"`, you cannot change
`flush_interval_ms` either. The numbers of partitions and replicas are not settings, but arguments of
`log.create_topic`.

{topic}

## Brokers

These settings apply to all brokers of a cluster, and take effect when the cluster starts. To change them in a
running cluster, run `raftlog shutdown`, and then start the cluster with the new values.

{broker}

## The cluster's security

You can view and change these settings while the cluster runs, with `raftlog security`. In Python, use
`log.describe_security` and `log.alter_security`.

{security}

## Ray Serve's adapter

These settings are the keys of `adapter_config`, which configures the
[adapter for Ray Serve](../use/serve.md).

{serve}

## What Kafka has and raftlog has not

raftlog does not implement the Kafka settings in this table. If you pass one to a producer, a consumer or a
broker, raftlog raises an error with the explanation shown here. Topic settings are accepted and stored
instead, because Kafka's tools set them and expect to read them back.

{missing}
"""


def page() -> str:
    missing = table(["Kafka's setting", "in raftlog"], _missing())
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
        if name in TEST_HOOKS:
            continue
        default = as_text(
            model._unit_of(name), None if field.is_required() or field.default_factory else field.default
        )
        if name in KAFKA_DEFAULTS[place]:
            theirs, other = kafka_name_of(model, name), KAFKA_DEFAULTS[place][name]
        else:
            theirs, other = SIMILAR_KAFKA_SETTINGS.get(name, ("", "")) if place == "broker" else ("", "")
        differs = f" (default: {other})" if other and other != default else ""
        default = _DERIVED_DEFAULTS.get((place, name), "{default}").format(default=default)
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
        reason = f"topic setting: {each.meaning}"
        if each.rejection_reason:
            only = f"`{each.default}`" if each.default else "an empty value"
            reason += f"; only {only} is accepted"
        names.setdefault(reason, []).append(f"`{name}`")
    for reason, same in names.items():
        yield [", ".join(dict.fromkeys(same)), reason]
