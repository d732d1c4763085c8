"""Handles the metadata leader's requests that accept losses, and store and acknowledge their reports."""

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from raftlog.broker.metadata.metadata_service import MetadataService
from raftlog.broker.requests.consents import plan_consents
from raftlog.broker.requests.metadata_changes import propose_changes
from raftlog.errors import ConfigError
from raftlog.model.losses import CAUSES, SKIPPED, Loss
from raftlog.model.worker_status import TEXT_CHARS_MAX
from raftlog.net.network import Runtime
from raftlog.net.rpc import Empty
from raftlog.net.rpc_losses import (
    AcceptLossesRequest,
    AcknowledgeLossesRequest,
    FindSkippedRequest,
    FindSkippedResponse,
    StoreLossRequest,
)
from raftlog.net.server import Reply
from raftlog.raft.types import Role
from raftlog.state.losses import TOTAL_MAX
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import AcknowledgeLosses, Command, StoreLoss


class LossHost(Protocol):
    """The parts of the broker that these handlers need."""

    @property
    def metadata(self) -> MetadataService: ...
    @property
    def runtime(self) -> Runtime: ...


class LossRequests:
    """Handlers for the requests of ``raftlog.net.rpc_losses``.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, host: LossHost) -> None:
        self._host = host
        self._listed: tuple[int, tuple[Loss, ...]] = 0, ()
        """A pair of the Raft term in which this broker last listed the data-loss reports for a client, and
        the reports that it listed.
        """
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            StoreLossRequest: self._store,
            FindSkippedRequest: self._find_skipped,
            AcknowledgeLossesRequest: self._acknowledge,
            AcceptLossesRequest: self._accept,
        }

    def listing(self) -> list[Loss] | None:
        """Return the stored reports of data loss. Return None if this broker is not the metadata leader."""
        replica = self._host.metadata.replica
        if replica.node.role is not Role.LEADER:
            return None
        # Remember the reports that the client is about to see, so that ``_is_unseen`` can later tell whether
        # they have changed. Skip this while a new leader is still applying the log (``staged`` is None),
        # because its reports may be out of date.
        if replica.staged is not None:
            self._listed = replica.node.term, replica.machine.losses.entries
        return list(replica.machine.losses.entries)

    def _store(self, request: StoreLossRequest, payload: memoryview, reply: Reply) -> None:
        _check(request)
        replica = self._host.metadata.replica
        wall_ms = self._host.runtime.wall_ms()
        staged = replica.check_leading()

        def decide() -> list[Command]:
            if request.cause != SKIPPED and self._is_unseen(staged, request):
                return []
            return [StoreLoss(request.cause, request.group_id, request.count, wall_ms)]

        propose_changes(replica, decide, reply, Empty)

    def _is_unseen(self, staged: MetadataState, request: StoreLossRequest) -> bool:
        """Return whether this loss is covered by a stored report whose latest update no client has seen yet.

        An operator cannot have acknowledged an update that nobody has seen, so the loss need not be stored
        again. Skipping the write matters, because a pipeline may report the same loss for every batch, and
        each change of the metadata causes work on all brokers.
        """
        term, listed = self._listed
        known = staged.losses.find(request.cause, request.group_id)
        if known is None or term != self._host.metadata.replica.node.term:
            return False
        return all(seen.total < known.total for seen in listed if seen.number == known.number)

    def _find_skipped(self, request: FindSkippedRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._host.metadata.replica
        replica.check_leading()
        reply.ok(FindSkippedResponse(replica.machine.losses.find(SKIPPED, request.group_id)))

    def _acknowledge(self, request: AcknowledgeLossesRequest, payload: memoryview, reply: Reply) -> None:
        propose_changes(self._host.metadata.replica, lambda: [AcknowledgeLosses(request.seen)], reply, Empty)

    def _accept(self, request: AcceptLossesRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._host.metadata.replica
        wall_ms = self._host.runtime.wall_ms()
        decide = partial(plan_consents, replica.check_leading(), request.consents, wall_ms)
        propose_changes(replica, decide, reply, Empty)


def _check(request: StoreLossRequest) -> None:
    if request.cause not in CAUSES:
        raise ConfigError(
            f"the cause of a loss must be one of {', '.join(CAUSES)}, got {request.cause[:50]!r}"
        )
    if not 0 < len(request.group_id) <= TEXT_CHARS_MAX:
        raise ConfigError(
            f"the group of a loss must have 1 to {TEXT_CHARS_MAX} characters, got {len(request.group_id)}"
        )
    if not 0 < request.count <= TOTAL_MAX:
        raise ConfigError(f"the count of a loss must be from 1 to {TOTAL_MAX}, got {request.count}")
