"""Keeps some disk space available for the operations that free space.

Deleting a topic, applying retention and restarting all need to write a little: journal (WAL) records, a new
manifest, or a snapshot. A broker therefore starts rejecting records while there is still room for these. It
estimates the remaining space from the free bytes and the data that is waiting to be written.

A preallocated file, the *reserve*, keeps other programs on the device from using that space. The reserve is
released when the device is full, and allocated again once enough space is free. Only then does the broker
accept records again.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from raftlog.errors import RaftlogError, StorageFailed, StorageFull
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk

RESERVE_PATH: Final = "RESERVE"
_CHECK_INTERVAL_S: Final = 5.0
"""How often to check the free space, which other programs may use up or release at any time."""
_COUNTS_PER_BYTE: Final = 3
"""How often a check may count one appended byte: as missing from the free space, as waiting for the journal
(WAL), and as waiting for a flush.
"""


class DiskSpace:
    """Monitors the free space on one broker's device, and manages the reserve file.

    Args:
        unwritten_bytes: Returns how many accepted bytes may not have reached the device yet.
        on_fault: Called with StorageFull when space runs out, and with None once there is enough again.

    Attributes:
        is_nearly_full: True if half of the reserved space is used up too, so that followers must also reject
            records.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        unwritten_bytes: Callable[[], int],
        on_fault: Callable[[RaftlogError | None], None],
    ) -> None:
        self.is_nearly_full = False
        self._disk = disk
        self._reserve_bytes = config.reserve_bytes
        self._margin_bytes = config.reserve_bytes // 8
        self._unwritten_bytes = unwritten_bytes
        self._on_fault = on_fault
        self._retry_s = config.retry_seconds
        self._retry_s_max = config.retry_seconds_max
        self._has_reserve = False
        self._appended_bytes = 0
        """The number of bytes accepted since the last check."""
        self._free_for_copies = inf
        """The free space that the last check has found, less the copies that have been admitted since."""
        self._write_ran_out_of_space = False
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def prepare(self) -> None:
        """Delete the file that reserves disk space, if the broker might otherwise have too little space to
        start. Call this before writing anything.
        """
        if self._reserve_bytes and await self._disk.free_bytes() < self._reserve_bytes:
            await self._disk.remove(RESERVE_PATH)

    async def start(self) -> None:
        """Check the free space now, and regularly from then on."""
        if self._reserve_bytes:
            self._has_reserve = await self._disk.exists(RESERVE_PATH)
            await self._check()
            self._task = asyncio.get_running_loop().create_task(self._run(), name="raftlog-disk-space")

    async def stop(self) -> None:
        """Stop checking the free space."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    @property
    def margin_bytes(self) -> int:
        """The free space that copies of replicas must leave. At half of it, the device counts as full."""
        return 2 * self._margin_bytes

    def admit_copy(self, size: int, headroom_bytes: float) -> bool:
        """Return whether a replica that is being copied may append ``size`` more bytes, and count them if so.

        Args:
            headroom_bytes: The free space that copies must leave in addition to ``margin_bytes``.
        """
        if self._free_for_copies <= self.margin_bytes + headroom_bytes:
            self._wake.set()  # The estimate errs on the low side, so a new measurement may find room.
            return False
        self._free_for_copies -= _COUNTS_PER_BYTE * size
        return True

    def count_appended(self, size: int) -> None:
        """Note that the broker has accepted ``size`` bytes, which are yet to be written."""
        self._appended_bytes += size
        if self._appended_bytes >= self._margin_bytes:
            self._wake.set()

    def check_soon(self, *, is_full: bool = False) -> None:
        """Schedule a check of the free space, after files were removed or a write ran out of space.

        Pass ``is_full=True`` in the second case, because a quota can reject writes even though the system
        reports free space.
        """
        self._write_ran_out_of_space |= is_full
        self._wake.set()

    async def _run(self) -> None:
        """Check the free space periodically, and whenever ``_wake`` is set, until the disk fails.

        The reserve is a preallocated file that is released when the device fills up. Without it, the broker
        rejects records.
        """
        backoff_s = self._retry_s
        while True:
            if self._has_reserve:
                backoff_s = self._retry_s
                timeout_s = _CHECK_INTERVAL_S
            else:
                # Records are being rejected, so check again soon, with a backoff.
                backoff_s = min(2 * backoff_s, self._retry_s_max)
                timeout_s = backoff_s
            try:
                async with asyncio.timeout(timeout_s):
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()

            try:
                await self._check()
            except StorageFailed as error:
                self._on_fault(error)
                return
            except OSError:
                continue  # The free space is unknown. Writes will show whether there is any.
            except Exception as error:  # noqa: BLE001 - otherwise the disk could fill up unnoticed
                self._on_fault(StorageFailed(repr(error)))
                return

    async def _check(self) -> None:
        """Measure the free space, and release or allocate the reserve accordingly.

        The reserve is a preallocated file. When space runs out, it is released so that deletions can still
        write, and records are rejected until it has been allocated again.
        """
        write_ran_out_of_space = self._write_ran_out_of_space
        self._write_ran_out_of_space = False
        self._appended_bytes = 0
        free = await self._disk.free_bytes()
        free_after_writes = free - self._unwritten_bytes()
        self._free_for_copies = free_after_writes

        if self._has_reserve:
            if free_after_writes < self._margin_bytes or write_ran_out_of_space:
                await self._release_reserve(free)
        elif (
            # Allocate the reserve again only if that leaves twice the margin free, so that it is not released
            # again at once.
            free_after_writes < self._reserve_bytes + 2 * self._margin_bytes
            or not await self._allocate_reserve()
        ):
            # The broker still has no reserve, and continues to reject producers' records. Once half of the
            # released space is used up too, its followers reject records as well.
            self.is_nearly_full = free < self._reserve_bytes // 2
            self._on_fault(self._disk_full_error(free))
        else:
            self._has_reserve = True
            self.is_nearly_full = False
            self._on_fault(None)

    async def _release_reserve(self, free: int) -> None:
        self._has_reserve = False
        self._on_fault(self._disk_full_error(free))
        await self._disk.remove(RESERVE_PATH)

    async def _allocate_reserve(self) -> bool:
        try:
            reserve = await self._disk.open(RESERVE_PATH, create=True, allocate=self._reserve_bytes)
            reserve.close()
        except StorageFull:
            return False
        return True

    def _disk_full_error(self, free: int) -> StorageFull:
        return StorageFull(
            f"the device has only {free >> 20} MiB free: records are rejected until "
            f"{(self._reserve_bytes + 2 * self._margin_bytes) >> 20} MiB are free",
            free=free,
        )
