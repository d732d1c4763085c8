"""Stops a processor with ``order="none"`` or ``"key"`` if records were deleted before it had finished them.

Such a processor reads a queue, which moves past deleted records by itself. The brokers store a report of the
loss first, so the workers raise an error until an operator has acknowledged that report.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.missing_records import PROCESSOR_SETTING
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.work.work import Work
from raftlog.errors import OffsetOutOfRange, RaftlogError
from raftlog.model.losses import Loss, recovery_advice
from raftlog.net.rpc_losses import FindSkippedRequest
from raftlog.util.commands import shell_command

LOOKUP_INTERVAL_S: Final = 10.0


class SkippedTasks:
    """Watches the report of one group's skipped records, unless the program has allowed skipping."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._may_skip = work.consumer_config().skips_missing_records
        self._loss: Loss | None = None

    async def look_up(self) -> None:
        """Fetch the report, for :meth:`check`."""
        if self._may_skip:
            return
        cluster = self._cluster
        request = FindSkippedRequest(self._work.group)
        response, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=LOOKUP_TIMEOUT_S)
        self._loss = response.loss

    async def keep_looking_up(self) -> None:
        """Repeat the lookup in the background, so that the worker continues while the metadata is down."""
        while not self._may_skip:
            await asyncio.sleep(LOOKUP_INTERVAL_S)
            with suppress(RaftlogError):  # The next lookup finds the report.
                await self.look_up()

    def check(self) -> None:
        """Raise OffsetOutOfRange if the latest lookup has found a report."""
        loss = self._loss
        if loss is None:
            return

        topic = self._work.source[0]
        cluster = self._cluster.name
        acknowledge = shell_command("raftlog acknowledge", f"{loss.number}-{loss.total}", cluster=cluster)
        raise OffsetOutOfRange(
            f"up to {loss.total - loss.acknowledged} records or tombstones of {topic!r} were deleted before "
            f"group {self._work.group!r} had finished them",
            topic=topic,
            hint=f"to continue without them, pass {PROCESSOR_SETTING}, or run {acknowledge}; "
            f"{recovery_advice(topic, cluster)}",
        )
