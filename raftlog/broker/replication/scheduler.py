"""Processes a broker's replicas together, once per event loop iteration.

Any event that gives a replica work (a message, a tick, a proposal, a finished sync) *marks* it. All marked
replicas are processed after the input of this iteration has been read. As a result, all messages to one peer
share a network frame, and all new entries share a write.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from raftlog.broker.replication.peers import Peers
from raftlog.broker.replication.replica import Replica
from raftlog.storage.store import BrokerStore

_BATCH_SIZE: Final = 64
"""The maximum number of replicas that the scheduler processes as one batch (sending, persisting, then
applying).
"""
_TIME_SLICE_S: Final = 0.01
"""The time slice for processing replicas. When it is used up, the event loop does other work before the
remaining replicas are processed.
"""


class ReplicaScheduler:
    """Processes the replicas of one broker that have pending work.

    Args:
        peers: Sends the replicas' messages.
        store: Persists the replicas' entries.
        processed: Called with each replica after it was processed.
        clock_s: A clock that advances even within one event loop iteration.

    Attributes:
        marked: The total number of times that a replica was queued.
        processed: How many of those queue entries have been processed. They are processed in order.
    """

    def __init__(
        self,
        peers: Peers,
        store: BrokerStore,
        processed: Callable[[Replica[Any]], None],
        clock_s: Callable[[], float],
    ) -> None:
        self._peers = peers
        self._store = store
        self._processed = processed
        self._clock_s = clock_s
        self._loop = asyncio.get_running_loop()
        self._replicas_to_process: deque[Replica[Any]] = deque()
        self._responses_to_send: list[Callable[[], None]] = []
        self._is_scheduled = False
        """True while :meth:`_run` is scheduled or running."""
        self._closed = False
        self.marked = 0
        self.processed = 0

    def mark(self, replica: Replica[Any]) -> None:
        """Queue a replica that has pending work, unless it is already queued."""
        if not replica.is_marked:
            replica.is_marked = True
            self.marked += 1
            self._replicas_to_process.append(replica)
            if not self._is_scheduled:
                self._is_scheduled = True
                self._loop.call_soon(self._run)

    def settle(self, send: Callable[[], None]) -> None:
        """Call ``send`` at the end of this event loop iteration, so that all parts of a response that are
        ready by then are sent together.
        """
        self._responses_to_send.append(send)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    def close(self) -> None:
        """Stop processing replicas, because the store is about to close."""
        self._closed = True

    def _run(self) -> None:
        """Process the queued replicas, starting with the work that others are waiting for.

        Raft messages go first, then leaders' responses to clients. Then the journal (WAL) starts writing. If
        the write has finished when that call returns, acknowledgements are sent next. Followers apply
        committed entries last, because nothing waits for that.

        Under heavy load, each event loop iteration does only part of the work, so that the broker keeps
        reading messages and sending heartbeats.
        """
        if self._closed:
            return

        peers = self._peers
        queued = self._replicas_to_process
        slice_end_s = self._clock_s() + _TIME_SLICE_S
        followers: dict[Replica[Any], None] = {}
        try:
            while queued or self._responses_to_send:
                # Thousands of replicas may be waiting to be processed. Take at most _BATCH_SIZE of them at a
                # time, to avoid copying the whole queue.
                if len(queued) > _BATCH_SIZE:
                    batch = [queued.popleft() for _ in range(_BATCH_SIZE)]
                else:
                    batch = list(queued)
                    queued.clear()
                self._send_and_persist(batch)

                leaders = []
                for replica in batch:
                    # Only a leader that is serving has a staged state.
                    if replica.staged is None:
                        followers[replica] = None
                    else:
                        leaders.append(replica)
                if leaders:
                    self._apply(leaders)

                if self._responses_to_send:
                    responses = self._responses_to_send
                    self._responses_to_send = []
                    for send in responses:
                        send()

                self._store.start_write()
                # Derive the count from the queue's length, so that it includes replicas whose batch was
                # interrupted by an exception.
                self.processed = self.marked - len(queued)

                is_slice_used_up = self._clock_s() >= slice_end_s
                if followers and (is_slice_used_up or not queued):
                    self._apply(followers)
                    followers.clear()
                if is_slice_used_up:
                    break
        finally:
            self._is_scheduled = bool(queued or self._responses_to_send)
            if self._is_scheduled:
                self._loop.call_soon(self._run)
        peers.flush()

    # The methods below process a batch of replicas, and catch exceptions separately for each replica. A
    # replica that raises is taken out of service, but the rest of the batch must still be processed. A
    # replica that was skipped would keep its "already queued" flag, and so would never be queued again.

    def _send_and_persist(self, replicas: list[Replica[Any]]) -> None:
        """Send the replicas' messages, and then hand their new entries to the store."""
        persisting = []
        for replica in replicas:
            try:
                if replica.send_messages():
                    persisting.append(replica)
            except Exception as bug:  # noqa: BLE001 - the broker's other groups continue
                replica.halt("cannot continue", bug)
        self._peers.flush()
        for replica in persisting:
            try:
                replica.persist_entries()
            except Exception as bug:  # noqa: BLE001 - the broker's other groups continue
                replica.halt("cannot continue", bug)

    def _apply(self, replicas: Iterable[Replica[Any]]) -> None:
        for replica in replicas:
            try:
                replica.apply_committed()
            except Exception as bug:  # noqa: BLE001 - the broker's other groups continue
                replica.halt("cannot continue", bug)
            self._processed(replica)
