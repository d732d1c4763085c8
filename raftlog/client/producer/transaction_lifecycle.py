"""Begins and ends the transactions of a program, and keeps track of what the program knows about each.

The blocking and the asyncio producer share this module. A call can end before its work does: Ctrl-C or a
signal handler interrupts a thread, a timeout cancels a task, or a commit gets no response. The program then
does not know whether its transaction has committed, and these rules apply:

- The work continues in the background. A cancelled transaction is aborted there, unless its commit was
  already requested. In that case the request is repeated.
- The next ``commit``, ``abort`` or ``begin`` first waits for that work, and finds out the outcome. The
  background work therefore never overlaps a later transaction.
- If the transaction has committed, ``commit`` returns normally, and ``abort`` raises AlreadyCommitted.
- If neither of them has told the program, ``begin`` raises AlreadyCommitted once, because the new transaction
  may be a repetition.
"""

import asyncio
import copy
import logging
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.failed_transactions import announce_failure
from raftlog.client.producer.gate import NOT_BEGUN, Gate
from raftlog.client.producer.transaction_manager import ABORT_TIMEOUT_S, TransactionManager
from raftlog.client.producer.transaction_states import State
from raftlog.errors import (
    AlreadyCommitted,
    CommitInDoubt,
    RaftlogError,
    RequestTimeout,
    TransactionAborted,
    UseAfterFork,
)
from raftlog.util.names import ONCE_PREFIX

log = logging.getLogger("raftlog.client")


class TransactionStatus:
    """What has happened to one transaction. A Transaction object gets a new status for each ``begin``.

    The caller writes ``was_signalled`` and ``is_commit_reported``, because a signal can arrive after the
    event loop has finished its work.

    Args:
        handle: The program's Transaction object.
        transactional_id: The producer's id, or None for ``log.once``, which takes no consumer's offsets.
    """

    __slots__ = (
        "_abort_callbacks",
        "_handle",
        "_is_failure_announced",
        "gate",
        "has_committed",
        "has_ended",
        "is_aborted",
        "is_commit_reported",
        "transactional_id",
        "unknown_outcome",
        "was_cancelled",
        "was_in_doubt",
        "was_signalled",
    )

    def __init__(self, handle: object, transactional_id: str | None) -> None:
        self._handle = weakref.ref(handle)
        self.transactional_id = transactional_id
        self._is_failure_announced = False
        self._abort_callbacks: deque[Callable[[], None]] = deque()
        self.gate: Gate = NOT_BEGUN
        self.has_committed = False
        self.is_aborted = False
        """True once the transaction is certain never to commit, although its abort may be unfinished."""
        self.has_ended = False
        """True once the transaction has committed, or the program has aborted it."""
        self.was_signalled = False
        """True if Ctrl-C or a signal handler's exception has interrupted a call of the blocking client."""
        self.was_cancelled = False
        """True if the transaction's block, commit or abort was cancelled."""
        self.was_in_doubt = False
        """True if a commit has ended with an error that leaves its outcome open."""
        self.unknown_outcome: RaftlogError | None = None
        """The fatal error that ended the producer while the commit was in doubt, if any."""
        self.is_commit_reported = False
        """True once a call has told the program that the transaction committed."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the program can no longer end the transaction, because its object was garbage-collected."""
        return not self.has_ended and self._handle() is None

    @property
    def was_interrupted(self) -> bool:
        """Whether a call has ended without telling the program how far it got."""
        return self.was_signalled or self.was_cancelled or self.was_in_doubt

    def when_aborted(self, callback: Callable[[], None]) -> None:
        """Call a function once if the transaction aborts, or now if it already has. Thread-safe."""
        self._abort_callbacks.append(callback)
        if self.is_aborted:
            self.note_aborted()

    def note_failed(self) -> None:
        """Record that the program has seen the transaction fail, or has not seen it commit. Thread-safe."""
        # Only the first notice counts. A later one may come after the program has rewound its consumer.
        if not self._is_failure_announced and self.transactional_id is not None:
            announce_failure(self.transactional_id)
            self._is_failure_announced = True

    def note_signalled(self) -> None:
        """Record that Ctrl-C or a signal handler's exception has interrupted a call."""
        self.was_signalled = True
        self.note_failed()

    def note_aborted(self) -> None:
        """Record that the transaction will never commit."""
        self.is_aborted = True
        self.note_failed()
        with suppress(IndexError):  # Another thread may take the last callback.
            while self._abort_callbacks:
                self._abort_callbacks.popleft()()

    def note_committed(self) -> None:
        """Record that the transaction has committed."""
        self.has_committed = True
        self.has_ended = True
        self._abort_callbacks.clear()


class TransactionLifecycle:
    """Runs the ``begin``, ``commit`` and ``abort`` of one producer's transactions.

    Any thread may call :meth:`new_status`, :meth:`is_current`, :meth:`check_usable` and
    :meth:`note_reported`. The other methods run on the event loop.

    Args:
        cluster: The client that runs the background work.
        manager: Talks to the coordinator.
        max_block_s: The timeout for preparing a new transaction.
    """

    def __init__(self, cluster: ClusterClient, manager: TransactionManager, max_block_s: float) -> None:
        self._cluster = cluster
        self._manager = manager
        self._max_block_s = max_block_s
        self._latest: TransactionStatus | None = None
        self._background: asyncio.Task[None] | None = None
        """The task that ends a cancelled transaction."""

    def new_status(self, handle: object) -> TransactionStatus:
        """Return the status for a new transaction of the program's Transaction object."""
        name = self._manager.transactional_id
        return TransactionStatus(handle, None if name.startswith(ONCE_PREFIX) else name)

    def is_current(self, status: TransactionStatus) -> bool:
        """Return whether the transaction has begun, and the program has yet to end it."""
        return status is self._latest and not status.has_ended

    def check_usable(self, status: TransactionStatus) -> None:
        """Raise an error if the transaction has not begun, has ended, or was aborted by a cancellation."""
        if not self.is_current(status):
            raise self._manager.not_current_error()
        if status.was_cancelled and status.is_aborted:
            raise self._manager.explain(
                TransactionAborted(f"{self._manager.description} was aborted after a cancellation")
            )

    def note_reported(self) -> None:
        """Record that ``begin`` is raising AlreadyCommitted to the program, so that it does so only once."""
        if self._latest is not None and self._latest.has_committed:
            self._latest.is_commit_reported = True

    # -- beginning -------------------------------------------------------------------------------------------

    async def begin(self, status: TransactionStatus) -> None:
        """Begin a transaction, after ending the previous one if the program cannot.

        Raises:
            AlreadyCommitted: The previous transaction has committed without the program's knowledge. The
                caller must call :meth:`note_reported`.
            RequestTimeout: The outcome of the previous transaction is still unknown.
            RaftlogError: See :meth:`TransactionManager.begin` and :meth:`TransactionManager.recover`.
        """
        manager = self._manager
        previous = self._latest
        try:
            if previous is not None and (previous.was_interrupted or previous.is_abandoned):
                await self._end_previous(previous)
                self._report_commit(previous)

            while not manager.begin():
                await manager.recover(self._max_block_s)
        except BaseException:  # The block does not run, so the records that were read for it have no results.
            status.note_failed()
            raise

        if self._latest is not None and not self._latest.has_committed:  # ``recover`` may have aborted it.
            self._latest.note_aborted()
        status.gate = manager.gate
        self._latest = status

    async def _end_previous(self, previous: TransactionStatus) -> None:
        """Abort a transaction that is still open, or find out whether its commit has succeeded."""
        await self._wait_until_idle()
        if previous is not self._latest:  # Another thread or task has begun a transaction during the wait.
            return

        if self._manager.state is State.OPEN:
            await self._abort(previous, None)

        try:
            await self._find_outcome(previous, None)
        except CommitInDoubt as error:
            # A handler for CommitInDoubt would commit the previous Transaction object again, and take its
            # success for that of the block that has not run.
            raise RequestTimeout(
                f"cannot begin a transaction until the outcome of the previous one is known: {error.message}",
                indeterminate=False,
                hint="the new block has not run, so begin it again when the cluster responds",
            ) from error

    def _report_commit(self, previous: TransactionStatus) -> None:
        """Tell the program if a transaction has committed without its knowledge."""
        if not (previous.has_committed and previous.was_interrupted) or previous.is_commit_reported:
            return

        raise AlreadyCommitted(
            f"the previous transaction of {self._manager.transactional_id!r} has committed, although its "
            "commit was interrupted or got no response",
            hint="the new block has not run: skip it if it repeats that transaction, and otherwise run it "
            "again; a loop that reads with a consumer must first call consumer.seek_to_committed()",
        )

    # -- ending ----------------------------------------------------------------------------------------------

    async def commit(self, status: TransactionStatus, timeout: float | None, thread: int | None) -> None:
        """Commit a transaction, unless an interrupted call already has. See
        :meth:`TransactionManager.commit`.
        """
        if status.was_interrupted:
            await self._wait_for_interrupted(status)
            if status.has_committed:
                return

        self.check_usable(status)
        try:
            await self._commit(status, timeout, thread)
        except RaftlogError:
            status.note_failed()
            raise

    async def abort(self, status: TransactionStatus, timeout: float | None) -> None:
        """Abort a transaction. See :meth:`TransactionManager.abort`.

        Raises:
            AlreadyCommitted: An interrupted commit has succeeded.
            CommitInDoubt: The outcome of such a commit is still unknown.
        """
        was_current = self.is_current(status)
        if status.was_interrupted:
            await self._wait_for_interrupted(status)
            if self.is_current(status):
                await self._find_outcome(status, ABORT_TIMEOUT_S if timeout is None else timeout)
            if status.has_committed:
                raise AlreadyCommitted(
                    f"cannot abort {self._manager.description}: it has committed, although its commit was "
                    "interrupted or got no response"
                )

        if self.is_current(status):
            await self._abort(status, timeout)
            status.has_ended = True
        elif not (was_current or (status.was_interrupted and status.is_aborted)):
            raise self._manager.not_current_error()

    async def abort_quietly(self, status: TransactionStatus) -> None:
        """Abort the transaction of a block that has failed, unless it may have committed.

        A failure is only logged, so that it does not hide the block's own exception.
        """
        try:
            if status.was_interrupted:
                await self._wait_for_interrupted(status)
            if self.is_current(status) and self._manager.state is not State.IN_DOUBT:
                await self.abort(status, None)
        except RaftlogError as failure:
            log.info(
                "could not abort a transaction; it will be aborted on timeout or by the next transaction: %s",
                failure,
            )

    def cancel(self, status: TransactionStatus) -> None:
        """End a cancelled transaction in the background, so that it holds up neither the caller nor its
        readers.
        """
        if not self.is_current(status):
            return
        status.was_cancelled = True
        status.note_failed()

        manager = self._manager
        if manager.state is State.OPEN:  # Other tasks must not add to the transaction from now on.
            manager.failed(TransactionAborted(f"{manager.description} was cancelled"))
        if manager.state is State.FAILED:
            status.note_aborted()

        if self._background is None:
            self._background = self._cluster.spawn(self._end_cancelled(status))
            self._background.add_done_callback(self._forget_background)

    def cancel_if_left_open(self, status: TransactionStatus) -> None:
        """Abort the transaction of a block whose end was interrupted before its commit or abort had started.

        Its readers, including the program's own consumer, would otherwise wait for the transaction's timeout.
        """

        def check() -> None:
            if self._manager.state in (State.OPEN, State.FAILED) and self._manager.ending is None:
                self.cancel(status)

        # A commit that was already handed to the loop takes its first step before the check.
        asyncio.get_running_loop().call_soon(check)

    async def leave(self) -> None:
        """Prepare to close the producer. See :meth:`TransactionManager.leave`."""
        await self._manager.leave()
        latest = self._latest
        if latest is None or latest.has_committed or latest.unknown_outcome is not None:
            return
        if self._manager.state is not State.IN_DOUBT:
            latest.note_aborted()

    async def _end_cancelled(self, status: TransactionStatus) -> None:
        manager = self._manager
        while manager.ending is not None:  # Another task is committing or aborting, or closing the producer.
            await asyncio.wait([manager.ending])

        try:
            await self._find_outcome(status, ABORT_TIMEOUT_S)
            if manager.state is State.FAILED:
                await self._abort(status, None)
        except RaftlogError as failure:
            log.info(
                "could not end a cancelled transaction; its timeout or the next transaction will: %s", failure
            )

    def _forget_background(self, task: asyncio.Task[None]) -> None:
        self._background = None

    # -- steps -----------------------------------------------------------------------------------------------

    async def _wait_for_interrupted(self, status: TransactionStatus) -> None:
        """Wait for the work that an interrupted call of this transaction has left behind.

        Raises:
            ProducerFenced, UnknownTransactionalId: The transaction may have committed before this error.
        """
        if self.is_current(status):
            await self._wait_until_idle()
        # The manager's own error is not indeterminate, so it would say that the transaction was aborted.
        if status.unknown_outcome is not None:
            raise copy.copy(status.unknown_outcome)

    async def _wait_until_idle(self) -> None:
        while (work := self._background or self._manager.ending) is not None:
            await asyncio.wait([work])

    async def _find_outcome(self, status: TransactionStatus, timeout: float | None) -> None:
        """If the transaction's commit is in doubt, repeat it. Afterwards, it has committed or has failed.

        Raises:
            CommitInDoubt: The coordinator has still not responded.
            ProducerFenced, UnknownTransactionalId: The outcome can no longer be found out.
        """
        if self._manager.state is not State.IN_DOUBT:
            return
        try:
            await self._commit(status, timeout, None)
        except RaftlogError as error:
            if isinstance(error, CommitInDoubt) or error.fatal:
                raise
            status.note_aborted()

    async def _commit(self, status: TransactionStatus, timeout: float | None, thread: int | None) -> None:
        try:
            await self._manager.commit(timeout, thread)
        except CommitInDoubt:
            status.was_in_doubt = True
            raise
        except RaftlogError as error:
            if error.fatal and error.indeterminate:
                status.was_in_doubt = True
                status.unknown_outcome = copy.copy(error)
            raise
        except asyncio.CancelledError:
            self.cancel(status)
            raise
        status.note_committed()

    async def _abort(self, status: TransactionStatus, timeout: float | None) -> None:
        manager = self._manager
        if status.is_aborted and manager.state is State.READY:  # The background task has aborted it.
            return
        if manager.state in (State.OPEN, State.FAILED, State.DEAD):
            status.note_aborted()

        try:
            await manager.abort(timeout)
        except asyncio.CancelledError:
            self.cancel(status)
            raise


def warn_of_forked_exit(error: UseAfterFork) -> None:
    """Log that an exception has ended a block in a forked child. Raising would hide that exception."""
    log.warning("UseAfterFork: %s, so its transaction was left open for the parent", error.message)
