"""Limits the number of items in a user's request, because other clients wait while a broker handles it."""

from collections.abc import Sequence
from typing import Any, Final

from raftlog.errors import ConfigError
from raftlog.net.rpc import ITEMS_MAX, Struct
from raftlog.net.rpc_queues import HeldTasks, ReportTasksRequest, SettledTasks

_COLLECTIONS: Final = list, tuple, dict


def check_size(request: Struct) -> None:
    """Raise ConfigError if the request's lists hold more than ``ITEMS_MAX`` items in total.

    An item is, for example, a partition, a name, a task or an offset range.
    """
    count = 0
    if type(request) is ReportTasksRequest:
        # A packed set of offsets has two numbers for each range.
        count = sum(len(packed) // 2 for _, packed in request.begun)

    for name in request.__struct_fields__:
        value = getattr(request, name)
        if isinstance(value, _COLLECTIONS) and value:
            count += len(value)
            if isinstance(value, list):
                count += _count_nested_items(value)

    if count > ITEMS_MAX:
        raise ConfigError(
            f"a request can name at most {ITEMS_MAX} items (such as partitions, names or tasks), got "
            f"{count}: split it into smaller requests"
        )


def _count_nested_items(rows: Sequence[Any]) -> int:
    if isinstance(rows[0], SettledTasks):
        return sum(row.count for row in rows)
    if isinstance(rows[0], HeldTasks):
        return sum(max(len(packed) // 2, 1) for row in rows for _, packed in row.tasks)
    return 0
