"""Looks up the committed offsets and the transactional ids of the consumer groups that pipelines use.

If a driver dies after adding its offsets to a transaction but before committing, the group's committed
offsets are unknown until that transaction ends. Adding the offsets is the last step before the commit, so
this state normally lasts milliseconds. If it lasts for seconds, the caller that needs the offsets aborts the
transaction, as the next write for the group would.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from raftlog.api.extension import LOOKUP_TIMEOUT_S, PartitionName, client_of, keep_group
from raftlog.client.admin.groups import GroupAdmin
from raftlog.errors import UnstableOffsets

if TYPE_CHECKING:
    from raftlog.api.extension import GroupOffset, Log

logger = logging.getLogger("raftlog.data")

PENDING_TIMEOUT_S: Final = 5.0
"""How long a transaction may have uncommitted offsets before its driver is considered dead."""
_ID_LENGTH_MAX: Final = 249

_idle_ids: list[str] = []
_idle_ids_lock = threading.Lock()


def committed_offsets(log: Log, group: str, places: Sequence[PartitionName]) -> dict[PartitionName, int]:
    """Return a group's committed offsets for these partitions, omitting those in which it has not committed.

    Raises:
        UnstableOffsets: An open transaction of a producer outside the pipeline holds offsets of the group.
        UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
    """
    return {place: row.offset for place, row in committed_rows(log, group, places).items()}


def committed_rows(log: Log, group: str, places: Sequence[PartitionName]) -> dict[PartitionName, GroupOffset]:
    """Return the same offsets as :func:`committed_offsets`, together with their metadata."""
    rows = _stable_rows(log, group, places)
    if rows:  # the offsets may not be protected yet, and this run may have nothing to commit
        keep_group(log, group)
    return rows


def commit_offsets(log: Log, group: str, offsets: Mapping[Any, Any]) -> None:
    """Commit the offsets of a pipeline's group, and exempt them from expiry."""
    log.commit_offsets(group, offsets)
    keep_group(log, group)


def _stable_rows(log: Log, group: str, places: Sequence[PartitionName]) -> dict[PartitionName, GroupOffset]:
    client = client_of(log)
    groups = GroupAdmin(client.cluster)
    try:
        return client.io.call(groups.committed_rows(group, places, LOOKUP_TIMEOUT_S, PENDING_TIMEOUT_S))
    except UnstableOffsets as error:
        logger.warning("%s: assuming that its driver is dead, and aborting the transaction", error.message)
    with log.producer(transactional_id=transactional_id(group)):
        # Nothing else is needed: opening a producer with this transactional id aborts the id's open
        # transaction.
        pass
    return client.io.call(groups.committed_rows(group, places, LOOKUP_TIMEOUT_S))


def transactional_id(group: str) -> str:
    """Return the transactional id that all drivers use for a group, so that each driver fences its
    predecessor.
    """
    name = f"write_topic:{group}"
    return name if len(name) <= _ID_LENGTH_MAX else hashlib.sha256(name.encode()).hexdigest()


@contextlib.contextmanager
def own_transactional_id() -> Iterator[str]:
    """Provide a transactional id that no other write uses during the ``with`` block.

    Later writes in this process reuse the id, because coordinators keep every id for a week.
    """
    with _idle_ids_lock:
        name = _idle_ids.pop() if _idle_ids else f"write_topic-{uuid.uuid4().hex}"
    try:
        yield name
    finally:
        with _idle_ids_lock:
            _idle_ids.append(name)


def _after_fork_in_child() -> None:
    global _idle_ids_lock
    # Create a new lock in the child process, because another thread may have held the old one during the
    # fork.
    _idle_ids_lock = threading.Lock()
    _idle_ids.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
