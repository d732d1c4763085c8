"""Warns when a Ray task that is being retried opens a producer or a consumer that cannot cope with that."""

from __future__ import annotations

import logging
import sys
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftlog.config import ConsumerConfig, ProducerConfig

log = logging.getLogger("raftlog.client")

_REPEATED_RECORDS: Final = (
    "a producer, so records that an earlier attempt has sent are written again. To write them once, send "
    "them in `with log.once(id) as txn:`. To turn retries off, set max_retries=0 (for an actor, "
    "max_task_retries=0)."
)
_SKIPPED_RECORDS: Final = (
    "a consumer in a group, so it skips the records whose offsets an earlier attempt has committed, even if "
    "Ray has discarded that attempt's results. To read the same records in every attempt, pass the task its "
    "partitions and offsets, and use assign= and seek. To write results exactly once, use log.process."
)
_warned: Final[deque[tuple[object, str]]] = deque(maxlen=100)
"""The recent warnings with their attempts, so that a task which opens many handles warns only once."""


def warn_of_retried_producer(config: ProducerConfig) -> None:
    """Warn if a retried task has called ``Log.producer`` for a producer without transactions."""
    if config.transactional_id is None:
        _warn_if_retry(_REPEATED_RECORDS)


def warn_of_retried_consumer(config: ConsumerConfig) -> None:
    """Warn if a retried task has called ``Log.consumer`` with a group."""
    if config.group is not None:
        _warn_if_retry(_SKIPPED_RECORDS)


def _warn_if_retry(consequence: str) -> None:
    if "ray" not in sys.modules:
        return
    # Frame 2 is the Log's method. raftlog's own tasks, such as those of write_topic, handle their retries.
    if sys._getframe(3).f_globals.get("__name__", "").startswith("raftlog."):
        return
    from raftlog.actors.ray_internals import current_retry

    retry = current_retry()
    if retry is not None and (retry, consequence) not in _warned:
        _warned.append((retry, consequence))
        if retry.number:
            cause = f"Ray is retrying task {retry.name} (retry {retry.number}). The task"
        else:
            cause = f"Ray has restarted actor {retry.name}, and may be retrying its calls. The actor"
        log.warning("%s opens %s", cause, consequence)
