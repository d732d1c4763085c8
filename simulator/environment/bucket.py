"""A simulated object store, which all brokers share.

Each request takes time. During an outage (``is_away``), requests fail after a delay, and a failed write may
still have taken effect.
"""

import asyncio
import hashlib
import random
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from raftlog.archive.bucket import ListedObject
from raftlog.errors import ArchiveUnavailable
from raftlog.record.frame import Buffer

FAILURE_DELAY_MAX_S: Final = 20.0
"""A request that begins during an outage fails after at most this time, even if the outage has ended."""
_LISTED: Final = 100


class SimStore:
    """The contents and the state of the object store, which outlive every broker.

    Args:
        rng: the source of random latencies.
        wall_ms: the store's clock.
        latency: the minimum and maximum duration of a request, in seconds.

    Attributes:
        objects: the content and the time of writing of each object, by name.
        latency: as above.
        is_away: if True, the store has an outage and every request fails.
        sorts_listings: if False, listings come in an arbitrary order, as those of S3 Express do.
        reads: how many reads have succeeded.
        on_remove: called with the name of each object that is removed.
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
        """Attach the store to another simulated cluster, whose clock is ``wall_ms``. The store's own time
        continues without a jump."""
        ahead_ms = self._wall_ms() - wall_ms()
        self._wall_ms = lambda: wall_ms() + ahead_ms
        self.is_away = False

    async def ask(self, name: str) -> None:
        """Wait for the latency of one request.

        Raises:
            ArchiveUnavailable: the store has an outage.
        """
        await asyncio.sleep(self._rng.uniform(*self.latency))
        if self.is_away:
            await asyncio.sleep(self._rng.uniform(0, FAILURE_DELAY_MAX_S))
            raise ArchiveUnavailable(f"{name}: the store is away", indeterminate=True)

    def write(self, name: str, data: Buffer) -> None:
        """Write an object immediately, without latency or faults."""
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
        """Return whether an object exists, without latency or faults. The checks use this."""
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
            if self._store.is_away:  # a failed write may still take effect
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
