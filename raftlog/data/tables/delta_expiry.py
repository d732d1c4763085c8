"""Keeps a pipeline's offsets in a Delta table that lets application transactions expire.

With the table property ``delta.setTransactionRetentionDuration``, the engines disagree about a transaction:

- Spark's next checkpoint drops it if it has no time, or an old one.
- deltalake keeps it forever if it has no time, and otherwise ignores it once it is old.

On such a table, each transaction is therefore stored twice: without a time, and as a *timed copy* under
another id. Every commit that writes the copy also writes the original, and older releases write only the
original. The original is thus the newer one whenever it exists. A pipeline without new records renews its
copies with an empty commit.
"""

import logging
import re
from functools import lru_cache
from time import time_ns
from typing import Final

from deltalake import DeltaTable, Transaction

from raftlog.data.tables.positions import Step

logger = logging.getLogger("raftlog.data")

RETENTION_PROPERTY: Final = "delta.setTransactionRetentionDuration"
RENEWALS_PER_RETENTION: Final = 10
"""How often the timed copies of an idle pipeline are renewed within the table's retention."""
_COPY_PREFIX: Final = "timed-"
_UNITS_MS: Final = {
    "millisecond": 1,
    "second": 1000,
    "minute": 60_000,
    "hour": 3_600_000,
    "day": 86_400_000,
    "week": 604_800_000,
}
_INTERVAL_PART: Final = re.compile(rf"(\d+(?:\.\d+)?)\s*({'|'.join(_UNITS_MS)})", re.IGNORECASE)


def lets_offsets_expire(table: DeltaTable) -> bool:
    """Return whether the table has the property by which application transactions expire."""
    return RETENTION_PROPERTY in table.metadata().configuration


def stored_version(table: DeltaTable, app_id: str) -> int | None:
    """Return the version of an application transaction, or that of its timed copy if only that is left."""
    version = table.transaction_version(app_id)
    # The copy counts even without the property, which may have been unset after Spark dropped the original.
    return table.transaction_version(_COPY_PREFIX + app_id) if version is None else version


def transactions_for(table: DeltaTable, step: Step, versions: dict[str, int]) -> list[Transaction]:
    """Return the transactions that store these versions by their ids, with timed copies where needed."""
    transactions = [Transaction(app_id, version) for app_id, version in versions.items()]
    # Copies that exist are kept current. If the property were set again, outdated ones could be all that
    # Spark leaves.
    if lets_offsets_expire(table) or any(_renewed_at_ms(table, step, topic_id) for topic_id in step.topics):
        now_ms = _now_ms()
        renewals = {_renewal_id(step, topic_id): now_ms for topic_id in step.topics}
        for app_id, version in (versions | renewals).items():
            transactions.append(Transaction(_COPY_PREFIX + app_id, version, now_ms))
    return transactions


def is_renewal_due(table: DeltaTable, step: Step) -> bool:
    """Return whether the timed copies of a step's offsets are missing, or should be renewed."""
    if not lets_offsets_expire(table):
        return False
    parts = _INTERVAL_PART.findall(table.metadata().configuration[RETENTION_PROPERTY])
    retention_ms = sum(float(number) * _UNITS_MS[unit.lower()] for number, unit in parts)
    oldest_ms = min(_renewed_at_ms(table, step, topic_id) or 0 for topic_id in step.topics)
    return _now_ms() - oldest_ms >= retention_ms / RENEWALS_PER_RETENTION


@lru_cache(maxsize=1024)
def warn_of_expiry(table: str, retention: str) -> None:
    """Warn once that a table's property can remove the offsets."""
    logger.warning(
        "%s has the property %s (%s), so it forgets the offsets of a pipeline that is stopped for that long, "
        "and the pipeline then raises an error. To prevent this, unset the property",
        table,
        RETENTION_PROPERTY,
        retention,
    )


def _renewal_id(step: Step, topic_id: str) -> str:
    return f"raftlog-renewal:{step.pipeline}:{topic_id}"


def _renewed_at_ms(table: DeltaTable, step: Step, topic_id: str) -> int | None:
    # deltalake does not return the time of a transaction, so one transaction has its time as its version.
    return table.transaction_version(_COPY_PREFIX + _renewal_id(step, topic_id))


def _now_ms() -> int:
    return time_ns() // 1_000_000
