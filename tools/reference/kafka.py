"""Generates the reference page for the Kafka protocol: supported requests and share group settings."""

from collections.abc import Iterator
from typing import Final

from raftlog.kafka import group_settings
from raftlog.kafka.apis import APIS
from tools.reference.markdown import inline, joined, table

_REQUESTS: Final = """\
Brokers support the Kafka requests in this table, and report the same list in their ApiVersions response. If a
client sends any other request, the broker closes the connection and logs which request it was.

Streams groups and delegation tokens are not supported. Brokers accept DescribeDelegationToken only to respond
that delegation tokens are unavailable. Records must use message format 2, which clients have written since
Kafka 0.11. The size of requests is [limited](limits.md#kafka-clients)."""

_DIFFERENCES: Final = """\
[The guide](../kafka/migrate.md#what-is-different) has the main differences.

- Records keep their producer's compression, and brokers reject a batch that consumers could not decode.
- You cannot change `segment.bytes`, and `flush.ms` has an effect only with `flush="interval"`.
- If you turn on compaction, existing records without a key stay until retention removes them.
- `__groups` and `__transactions`, which clients cannot read, replace Kafka's two internal topics.
- The consumer protocol has the assignors `uniform`, `range` and `sticky`, and its patterns use RE2. To change
  a group's protocol, restart its members one by one. Native consumers can share a group with either protocol.
- With the classic protocol and `latest`, a consumer can miss the first records of a new partition.
- Committing a negative offset deletes the committed offset, and is rejected inside a transaction.
- Once a commit has returned, the end offsets of its partitions include the transaction's records.
- `kafka-transactions.sh abort` aborts the whole transaction, and ids that begin with `raftlog.once/` are
  reserved.
- A broker that is down stays in metadata responses until it is removed.
- Users may change their own passwords. An invalid ACL is rejected, and so is a first one that would keep its
  author from changing ACLs.
- A member of a share group never receives records of open or aborted transactions, and may lock at most an
  equal share of the available records. A dead letter is written when a member next polls, perhaps twice.
- In the native client, `enable.auto.commit` is off by default, `max.poll.interval.ms` applies only during a
  rebalance, `batch.size` counts bytes before compression, and the requests in flight are limited for each
  partition."""


def page() -> str:
    return joined(
        [
            "# Kafka's protocol",
            "## Requests and versions",
            _REQUESTS,
            table(["request", "versions"], sorted(_served())),
            "## Settings of share groups",
            "To change these settings, use Kafka's `kafka-configs.sh --entity-type groups`.",
            *_settings(),
            "## Smaller differences from Kafka",
            _DIFFERENCES,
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
            f" Allowed values: {allowed.lowest} to {allowed.highest}." if allowed else ""
        )
