"""Tests whether a store is suitable for an archive: whether it permits each operation, and behaves
correctly.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from secrets import token_bytes, token_hex
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.errors import ArchiveRefused, RaftlogError

FOLDER: Final = "trials"
_TEST_OBJECT_BYTES: Final = 1000
_LISTED_OBJECTS: Final = 7
_LIST_PAGES_MAX: Final = 10
"""The maximum number of listing pages to search for the oldest object."""
_VERSIONING_ADVICE: Final = (
    "the bucket keeps versions, so removed objects remain stored and billed: add a life-cycle rule that "
    "removes noncurrent versions after a few days"
)
_SOFT_DELETE_ADVICE: Final = (
    "by default, Google Cloud Storage keeps removed objects for seven days (soft delete) and bills them, "
    "which adds about a week of all writes to the archive's size: check the bucket's soft delete policy"
)


class Step(msgspec.Struct, frozen=True):
    """The result of testing one operation that an archive needs from its store."""

    name: str
    seconds: float
    problem: str
    """A description of what went wrong, or an empty string if the step succeeded."""
    advice: str = ""
    """A recommendation for the user, which may be given even if the step succeeded."""


class _StoreMisbehaved(Exception):
    """Raised when the store responds, but behaves incorrectly."""


async def check_bucket(bucket: Bucket) -> AsyncIterator[Step]:
    """Test the store, and yield the result of each step.

    The test writes, reads, lists and removes a few small objects, and reads one byte of an old object. If
    the first step fails, the others are skipped.
    """
    name = f"{FOLDER}/{token_hex(8)}"
    data = token_bytes(_TEST_OBJECT_BYTES)
    others = [f"{name}-{number}" for number in range(_LISTED_OBJECTS)]

    async def create() -> None:
        await bucket.create(name, data)

    async def create_again() -> None:
        try:
            await bucket.create(name, data[::-1])
        except FileExistsError:
            return
        raise _StoreMisbehaved(
            "the store replaced an object that was to be created only if absent, so two clusters could "
            "both claim the same archive"
        )

    async def read() -> None:
        whole = await bucket.read(name)
        part = await bucket.read(name, 10, 20)
        if (whole, part) != (data, data[10:30]):
            raise _StoreMisbehaved("the store returned different bytes than were written")

    async def list_() -> None:
        await asyncio.gather(*(bucket.put(other, b"x") for other in others))
        listed = await list_own()
        expected = [(name, len(data)), *((other, 1) for other in others)]
        if sorted((item.name, item.size) for item in listed) != expected:
            raise _StoreMisbehaved(
                "the store accepted test objects, but does not list each with the size that was written"
            )
        if sorted(item.name for item in await list_own(after=others[2])) != others[3:]:
            raise _StoreMisbehaved(
                "the store lists the wrong objects when it is asked for those after a name"
            )

    async def list_own(after: str = "") -> list[ListedObject]:
        return [
            item async for part in bucket.list(FOLDER, after) for item in part if item.name.startswith(name)
        ]

    async def replace() -> None:
        await bucket.put(name, data[:10])
        if await bucket.read(name) != data[:10]:
            raise _StoreMisbehaved("the store returned the old content of an object that had been replaced")

    # A life-cycle rule may have moved old objects to a tier from which they cannot be read.
    async def read_old() -> None:
        existing = [item async for item in _first_objects(bucket) if not item.name.startswith(name)]
        if existing:
            oldest = min(existing, key=lambda item: item.modified_ms)
            with contextlib.suppress(FileNotFoundError):  # The object was removed after it was listed.
                await bucket.read(oldest.name, 0, 1)

    async def remove() -> None:
        try:
            await bucket.remove([name, *others])
        except ArchiveRefused as error:
            raise _StoreMisbehaved(
                "the store rejected a deletion; grant the permission to delete, or old cuts pile up (a "
                f"cut is a snapshot of the cluster): {error.message}"
            ) from error
        try:
            await bucket.read(name)
        except FileNotFoundError:
            return
        raise _StoreMisbehaved("an object that was removed can still be read")

    first = await _run_step("create an object", create)
    yield first
    if first.problem:
        return
    yield await _run_step("create it only if absent", create_again)
    yield await _run_step("read it, and a part of it", read)
    yield await _run_step("list the folder", list_)
    yield await _run_step("read the oldest object there", read_old)
    yield await _run_step("replace it", replace)
    removed = await _run_step("remove it", remove)
    yield msgspec.structs.replace(removed, advice=_removal_advice(bucket))


def _removal_advice(bucket: Bucket) -> str:
    if bucket.keeps_versions:
        return _VERSIONING_ADVICE
    # Google's responses to object requests do not reveal the bucket's policy.
    return _SOFT_DELETE_ADVICE if bucket.url.startswith("gs:") else ""


async def _first_objects(bucket: Bucket) -> AsyncIterator[ListedObject]:
    count = 0
    async for part in bucket.list(""):
        for item in part:
            yield item
        count += 1
        if count == _LIST_PAGES_MAX:
            return


async def _run_step(name: str, work: Callable[[], Awaitable[str | None]]) -> Step:
    """Run one step, which may return advice."""
    start = time.monotonic()
    problem = advice = ""
    try:
        advice = await work() or ""
    except RaftlogError as error:
        problem = str(error) if error.hint != type(error).hint else error.message
    except OSError as error:
        problem = f"{type(error).__name__}: {error}"
    except _StoreMisbehaved as wrong:
        problem = str(wrong)
    return Step(name, time.monotonic() - start, problem, advice)
