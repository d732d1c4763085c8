"""Requests about many topics or other things, each of which succeeds or fails by itself."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterable, Sequence
from typing import Any, Final, TypeAlias, TypeVar

from kio.schema.errors import ErrorCode

from raftlog.errors import NeedsUpgrade, ProtocolError, RaftlogError
from raftlog.kafka.errors import error_code

_AT_ONCE: Final = 100

N = TypeVar("N", bound=Hashable)

Row: TypeAlias = dict[str, Any]
"""What a response says about one item of its request."""


async def serve_each(
    items: Sequence[Any], key: Callable[[Any], Row], serve: Callable[[Any], Coroutine[Any, Any, Row]]
) -> list[Row]:
    """Serve the items of a request, some at the same time. What is named more than once is refused, in one
    row.

    Args:
        items: the request's.
        key: the fields that name an item, in the request and in the response.
        serve: serves one item. Its errors are those of that item alone.
    """
    names = [tuple(key(item).values()) for item in items]
    counts = Counter(names)
    turn = asyncio.Semaphore(_AT_ONCE)

    async def row(item: Any) -> Row:
        name = key(item)
        try:
            if counts[tuple(name.values())] > 1:
                raise ProtocolError("it is named more than once")
            async with turn:
                await asyncio.sleep(0)  # a request may have thousands of items, and others wait, too
                return {**name, **await serve(item)}
        except RaftlogError as error:
            return {**name, **failure(error)}

    return list(await asyncio.gather(*map(row, dict(zip(names, items, strict=True)).values())))


async def serve_once(names: Iterable[N], serve: Callable[[N], Coroutine[Any, Any, Row]]) -> list[Row]:
    """A row for each name, some served at the same time. What is named more than once gets one row: a row
    may have megabytes, and a name takes three bytes."""
    left, rows = list(dict.fromkeys(names)), list[Row]()
    for start in range(0, len(left), _AT_ONCE):
        rows += await asyncio.gather(*map(serve, left[start : start + _AT_ONCE]))
    return rows


def not_seen(seen: set[Any], of: Hashable, partitions: Iterable[int]) -> list[int]:
    """Those partitions of a topic that a request has not named before, for the same reason. ``seen`` has them
    afterwards."""
    new = [each for each in dict.fromkeys(partitions) if (of, each) not in seen]
    seen.update((of, each) for each in new)
    return new


def failure(error: RaftlogError) -> Row:
    """The fields that say what was wrong with an item."""
    code = ErrorCode.request_timed_out if error.retriable else error_code(error)
    return {
        "error_code": code,
        "error_message": str(error) if isinstance(error, NeedsUpgrade) else error.message,
    }
