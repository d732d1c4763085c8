"""A simulated object store, which all brokers share.

Each request takes time. During an outage (``is_away``), requests fail after a delay, and a failed write may
still have taken effect.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from raftlog.archive.bucket import ListedObject
from raftlog.errors import ArchiveUnavailable
from raftlog.record.frame import Buffer

_LISTED: Final = 100


class SimStore:
    """What outlives every broker.

    Args:
        rng: for latencies and outcomes.
        wall_ms: the store's clock.
        latency: (least, most) seconds of a request.

    Attributes:
        objects: name -> (content, when it was written).
        latency: as above.
        is_away: no request succeeds.
        sorts_listings: if False, listings come in an arbitrary order, as those of S3 Express do.
        reads: how many reads were answered.
        on_remove: called with the name of each object that goes.
    """

    def __init__(
        self, rng: random.Random, wall_ms: Callable[[], int], latency: tuple[float, float] = (0.005, 0.1)
    ) -> None:
        self.objects: dict[str, tuple[bytes, int]] = {}
        self.on_remove: Callable[[str], None] = lambda name: None
        self.is_away = False
        self.sorts_listings = True
        self.reads = 0
        self._rng = rng
        self._wall_ms = wall_ms
        self.latency = latency

    def move(self, wall_ms: Callable[[], int]) -> None:
        """Serve another cluster from now on, whose world has this clock. The store's own goes on."""
        ahead_ms = self._wall_ms() - wall_ms()
        self._wall_ms = lambda: wall_ms() + ahead_ms
        self.is_away = False

    async def ask(self, name: str) -> None:
        """Let a request take its time.

        Raises:
            ArchiveUnavailable.
        """
        await asyncio.sleep(self._rng.uniform(*self.latency))
        if self.is_away:
            await asyncio.sleep(self._rng.uniform(0, 20))
            raise ArchiveUnavailable(f"{name}: the store is away", indeterminate=True)

    def write(self, name: str, data: Buffer) -> None:
        """Write an object now."""
        self.objects[name] = bytes(data), self._wall_ms()


class SimBucket:
    """A folder of the store."""

    def __init__(self, store: SimStore, folder: str) -> None:
        self._store = store
        self._folder = folder.rstrip("/") + "/"

    @property
    def url(self) -> str:
        return f"sim://{self._folder}"

    def has(self, name: str) -> bool:
        """Whether an object is there, for checks from outside."""
        return self._folder + name in self._store.objects

    @property
    def keeps_versions(self) -> bool:
        return False

    async def create(self, name: str, data: Buffer) -> None:
        await self._store.ask(name)
        if self._folder + name in self._store.objects:
            raise FileExistsError(self.url + name)
        self._store.write(self._folder + name, data)

    async def put(self, name: str, *parts: Buffer) -> None:
        data = b"".join(parts)
        try:
            await self._store.ask(name)
        except ArchiveUnavailable:
            if self._store.is_away:  # it may have come through
                self._store.write(self._folder + name, data)
            raise
        self._store.write(self._folder + name, data)

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        await self._store.ask(name)
        found = self._store.objects.get(self._folder + name)
        if found is None:
            raise FileNotFoundError(self.url + name)
        self._store.reads += 1
        return found[0][start : None if size is None else start + size]

    async def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[ListedObject]]:
        prefix = self._folder + (f"{folder}/" if folder else "")
        names = sorted(
            name for name in self._store.objects if name.startswith(prefix) and name > self._folder + after
        )
        if not self._store.sorts_listings:
            names.sort(key=lambda name: hashlib.sha256(name.encode()).digest())
        for start in range(0, len(names), _LISTED):
            await self._store.ask(folder)
            yield [
                ListedObject(name.removeprefix(self._folder), len(data), time_ms)
                for name in names[start : start + _LISTED]
                for data, time_ms in [self._store.objects.get(name, (b"", 0))]
            ]

    async def remove(self, names: Sequence[str]) -> None:
        await self._store.ask(" ".join(names[:1]))
        for name in names:
            if self._store.objects.pop(self._folder + name, None) is not None:
                self._store.on_remove(self._folder + name)
