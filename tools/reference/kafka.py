"""Generates the reference page for the Kafka protocol: supported requests and share group settings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.kafka import group_settings
from raftlog.kafka.apis import APIS
from tools.reference.markdown import inline, joined, table

_REQUESTS: Final = """\
Brokers serve these requests, and ApiVersions tells clients the same. Any other request closes the connection,
and the broker's log names it. There are no Streams groups and no delegation tokens: DescribeDelegationToken
is served only to say so. Records have message format 2, which clients write since Kafka 0.11. Requests have
[limits](limits.md#kafka-clients)."""


def page() -> str:
    return joined(
        [
            "# Kafka's protocol",
            "## Requests and versions",
            _REQUESTS,
            table(["request", "versions"], sorted(_served())),
            "## Settings of share groups",
            "`kafka-configs.sh --entity-type groups` changes them.",
            *_settings(),
        ]
    )


def _served() -> Iterator[list[str]]:
    for api in APIS.values():
        versions = str(api.lowest) if api.lowest == api.highest else f"{api.lowest} to {api.highest}"
        yield ["".join(part.capitalize() for part in api.name.split("_")), versions]


def _settings() -> Iterator[str]:
    for name, default in group_settings.DEFAULTS.items():
        allowed = group_settings.RANGES.get(name)
        yield f"### `{name}`"
        yield inline(group_settings.DESCRIPTIONS[name])
        yield f"Default: {default or 'none'}." + (
            f" From {allowed.lowest} to {allowed.highest}." if allowed else ""
        )
