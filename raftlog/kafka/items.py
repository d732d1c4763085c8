"""Helpers for requests with many items, such as topics or groups, each of which succeeds or fails
independently.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterable, Sequence
from typing import Any, Final, TypeAlias

from kio.schema.errors import ErrorCode

from raftlog.errors import ProtocolError, RaftlogError
from raftlog.kafka.errors import error_code

_CONCURRENCY_MAX: Final = 100


Row: TypeAlias = dict[str, Any]
"""The fields of a response entry for one item of the request."""


async def serve_each(
    items: Sequence[Any], key: Callable[[Any], Row], serve: Callable[[Any], Coroutine[Any, Any, Row]]
) -> list[Row]:
    """Serve the items of a request with bounded concurrency. An item that appears more than once is rejected
    with a single entry.

    Args:
        items: the items of the request.
        key: returns the fields that identify an item, in both the request and the response.
        serve: serves one item. An error that it raises affects only that item.
    """
    names = [tuple(key(item).values()) for item in items]
    counts = Counter(names)
    semaphore = asyncio.Semaphore(_CONCURRENCY_MAX)

    async def row(item: Any) -> Row:
        name = key(item)
        try:
            if counts[tuple(name.values())] > 1:
                raise ProtocolError(
                    "the request lists this item more than once, but each item may appear only once"
                )
            async with semaphore:
                # Yield to other clients, because a request may have thousands of items.
                await asyncio.sleep(0)
                return {**name, **await serve(item)}
        except RaftlogError as error:
            return {**name, **failure(error)}

    distinct_items = dict(zip(names, items, strict=True)).values()
    return list(await asyncio.gather(*map(row, distinct_items)))


async def serve_distinct[N: Hashable](
    names: Iterable[N], serve: Callable[[N], Coroutine[Any, Any, Row]]
) -> list[Row]:
    """Return one response entry per distinct name, serving the names with bounded concurrency.

    Duplicates are dropped to prevent amplification: a name takes three bytes, but its entry may take
    megabytes.
    """
    distinct_names = list(dict.fromkeys(names))
    rows: list[Row] = []
    for start in range(0, len(distinct_names), _CONCURRENCY_MAX):
        rows += await asyncio.gather(*map(serve, distinct_names[start : start + _CONCURRENCY_MAX]))
    return rows


def unseen_partitions(seen: set[Any], topic_key: Hashable, partitions: Iterable[int]) -> list[int]:
    """Return the partitions of topic ``topic_key`` that are not in ``seen``, and add them to it. This keeps
    duplicates in a request from inflating the response.
    """
    new = [partition for partition in dict.fromkeys(partitions) if (topic_key, partition) not in seen]
    seen.update((topic_key, partition) for partition in new)
    return new


def failure(error: RaftlogError) -> Row:
    """Return the error code and message fields for an item that failed."""
    code = ErrorCode.request_timed_out if error.retriable else error_code(error)
    return {"error_code": code, "error_message": error.message}
