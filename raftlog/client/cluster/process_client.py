"""The client that all blocking handles of a Log share in one process.

Its connections belong to the process's I/O thread. A forked child opens new connections and never frees the
inherited objects, for the reason given in ``io_thread``. The child does release the inherited sockets, as
described in ``forks``.

Every Ray task unpickles its own Log, and connecting costs far more than sending a record. When an unpickled
Log is garbage-collected, its client therefore stays connected for a while as a *spare*, which the next one
takes over. A client belongs to one Log at a time, so closing a Log never affects another.
"""

import asyncio
import atexit
import contextlib
import dataclasses
import os
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from multiprocessing.reduction import ForkingPickler
from typing import Any, Final, Protocol

import msgspec

from raftlog.client.cluster import ending
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.client.cluster.handle import FirstError, process_client_id
from raftlog.client.cluster.io_thread import IoThread, io_thread
from raftlog.client.cluster.producer_id_pool import process_pool
from raftlog.client.cluster.suggestions import Suggestions
from raftlog.client.cluster.transports import network_for
from raftlog.errors import ConfigError, NotRunning, RaftlogError
from raftlog.net.network import real_runtime

REFRESH_TIMEOUT_S: Final = 10.0
CLOSE_TIMEOUT_S: Final = 2.0
SPARE_S: Final = 5.0
"""How long a spare client stays connected. Idle Ray workers should not hold connections to every broker."""

attach: Callable[[], None] | None = None
"""An optional function that attaches this process to the Ray cluster on which raftlog runs.

CLI commands set it when they have connected without Ray. It is None if the process is already attached, or
should never attach.
"""

_clients: weakref.WeakSet[ProcessClient] = weakref.WeakSet()
_closing_clients: set[ProcessClient] = set()
"""Clients whose Log was garbage-collected. They are kept alive here until they have delivered their
records.
"""
_spare_clients: list[ProcessClient] = []
"""The connected clients that no Log is using, oldest first."""
_inherited_clients: list[ProcessClient] = []
"""The clients that a forked child has inherited from its parent. The child never uses them.

They are kept alive, because freeing them would unregister the parent's sockets from the shared epoll
instance.
"""


class HasProcessClient(Protocol):
    """The part of :class:`raftlog.Log` that handles need: access to its client in this process."""

    def _connected(self) -> ProcessClient: ...


class Closable(Protocol):
    """A handle that is closed together with its Log, such as a producer, a consumer or the result of
    ``log.process``.
    """

    def close(self) -> None: ...

    def _end(self) -> None:
        """Prepare for process exit, if the user has not closed the handle. This method never raises."""


class ProcessClient:
    """Holds the cluster client that a Log uses in this process, and the handles (such as producers) that
    share it.

    The cluster client runs on the process's I/O thread.
    """

    def __init__(self, bootstrap: Bootstrap) -> None:
        self.pid = os.getpid()
        self._bootstrap = bootstrap
        self.io: IoThread = io_thread()
        self.cluster: ClusterClient = self.io.call(_create_cluster_client(bootstrap))
        self.handles: weakref.WeakSet[Closable] = weakref.WeakSet()
        """The handles that have to be closed before the connections."""
        self._spare_timer: asyncio.TimerHandle | None = None
        _clients.add(self)
        # Once the main thread has ended, atexit may already be running.
        if threading.main_thread().is_alive():
            # atexit functions run newest first, and ours must run before Ray's. If the cluster runs on Ray,
            # Ray has registered its function by now, so register ours again.
            atexit.unregister(_at_exit)
            atexit.register(_at_exit)

    def close(self) -> None:
        """Close the handles, then the connections.

        Raises:
            DeliveryFailed: A producer could not deliver all records. The other handles are still closed.
        """
        first = FirstError()
        try:
            for handle in list(self.handles):
                with first:
                    handle.close()
        finally:
            self.io.call(self.cluster.close())
        first.reraise()

    def close_soon(self) -> None:
        """Deliver buffered records and disconnect in the background, after the Log was garbage-collected."""
        _closing_clients.add(self)
        self.io.spawn(self._leave(self.cluster))

    async def _leave(self, cluster: ClusterClient) -> None:
        try:
            await cluster.close()
        finally:
            _closing_clients.discard(self)

    @classmethod
    def reuse_or_create(cls, bootstrap: Bootstrap) -> ProcessClient:
        """Return the newest spare client with the same addresses and credentials, or else a new client."""
        for client in _spare_clients[::-1]:
            if client._bootstrap == bootstrap and client._claim():
                _clients.add(client)  # The cycle collector may have cleared this weak reference.
                # A task must see the partitions and settings that a topic has when the task starts. The loop
                # runs this callback before any call of the new owner.
                client.io.call_soon(client.cluster.forget_topics)
                return client
        return cls(bootstrap)

    def release(self) -> None:
        """Make this client a spare if possible, after its Log was garbage-collected.

        Handles that were left open are first closed in the background.
        """
        if not self.cluster.may_forget_topics:
            self.close_soon()
        elif self.cluster.has_handles:
            _closing_clients.add(self)
            self.io.spawn(self._close_handles_and_release())
        else:
            _spare_clients.append(self)
            self.io.call_soon(self._restart_spare_timer)

    async def _close_handles_and_release(self) -> None:
        await self.cluster.close_handles()
        if self.cluster.has_handles:  # A handle did not close in time.
            await self._leave(self.cluster)
        else:
            _closing_clients.discard(self)
            self.release()

    def _claim(self) -> bool:
        """Remove this client from the spares. Return False if another caller has already done so."""
        try:
            _spare_clients.remove(self)  # This is atomic. A lock could deadlock in a signal handler.
        except ValueError:
            return False
        return True

    def _restart_spare_timer(self) -> None:
        if self._spare_timer is not None:
            self._spare_timer.cancel()
        self._spare_timer = self.io.loop.call_later(SPARE_S, self._close_if_spare)

    def _close_if_spare(self) -> None:
        if self._claim():
            self.close_soon()

    def end(self, *, is_interrupted: bool) -> bool:
        """Deliver buffered records, leave groups and disconnect at process exit.

        Later ``atexit`` functions can still use the client, which then reconnects.

        Args:
            is_interrupted: Whether Ctrl-C has ended the wait for another client, so that none is waited for.

        Returns:
            Whether Ctrl-C has ended a wait.
        """
        for handle in list(self.handles):
            handle._end()

        began_at = time.monotonic()
        try:
            if not is_interrupted:
                timeout_s = max(ending.patience.left(), CLOSE_TIMEOUT_S)
                self.io.call(self.cluster.close_handles(timeout_s))
        except KeyboardInterrupt, SystemExit:  # A signal's handler has ended the wait.
            is_interrupted = True
        if is_interrupted:
            self.io.call(self._drop_records())
        if is_interrupted or (ending.has_dropped_records and time.monotonic() - began_at > ending.PATIENCE_S):
            ending.patience.give_up()

        with contextlib.suppress(RaftlogError, TimeoutError):
            self.io.call(self.cluster.close(), CLOSE_TIMEOUT_S)
        self.cluster = self.io.call(_create_cluster_client(self._bootstrap))
        return is_interrupted

    async def _drop_records(self) -> None:
        await asyncio.gather(*(producer.leave(0, waits=False) for producer in list(self.cluster.producers)))


async def _create_cluster_client(bootstrap: Bootstrap) -> ClusterClient:
    return process_client(bootstrap)  # on the I/O thread's loop


def process_client(bootstrap: Bootstrap) -> ClusterClient:
    """Create a cluster client on the running loop.

    All clients of a process have the same id in the brokers' logs, and share a pool of reusable producer ids.
    """
    network = network_for(bootstrap, lambda: any(producer.has_undelivered for producer in client.producers))
    client: ClusterClient = ClusterClient(
        dataclasses.replace(real_runtime(), network=network),
        bootstrap,
        client_id=process_client_id(),
        refresh=refresh_through_ray(bootstrap),
        identities=process_pool(bootstrap.cluster_id),
    )
    client.is_stopped_by_process = lambda: ending.has_stopped(bootstrap.cluster_id)
    client.on_records_dropped = ending.note_dropped_records
    client.suggestions = Suggestions()
    client.activity.start()
    return client


def refresh_through_ray(bootstrap: Bootstrap) -> Callable[[], Awaitable[Bootstrap]]:
    """Return a function that asks Ray for the brokers' current addresses.

    That function returns ``bootstrap`` unchanged if this process does not use Ray, if Ray has no such
    cluster, or if the name now belongs to a different cluster.
    """

    # A CLI command that has connected without Ray sets the global ``attach`` to a function that connects this
    # process to Ray. That function is called only when the addresses have to be refreshed.
    attach_late = attach  # capture the global now, because it may be reset while this client lives

    async def refresh() -> Bootstrap:
        try:
            lookup = asyncio.get_running_loop().run_in_executor(None, _find_again, bootstrap, attach_late)
        except RuntimeError:  # the process is exiting, so no thread can be started
            return bootstrap
        return await lookup

    return refresh


def _find_again(bootstrap: Bootstrap, attach_late: Callable[[], None] | None = None) -> Bootstrap:
    """Ask Ray how to reach the cluster now, as :func:`refresh_through_ray` describes.

    Raises:
        ConfigError: The bootstrap is an unpickled one, and this process has no way to get the secret.
    """
    # Ray is not used if the user has passed the brokers' addresses as ``servers``.
    if bootstrap.servers or (attach_late is None and not is_attached()):
        if bootstrap._with_remembered_secret()._lacks_secret:
            raise ConfigError(
                f"a pickled Log does not contain the secret of cluster {bootstrap.name!r}, and this process "
                "is not connected to Ray, which has it",
                hint="call raftlog.connect() in this process",
            )
        return bootstrap
    try:
        if attach_late is not None:
            attach_late()
        from raftlog.actors.cluster import discovery

        current = discovery.find(bootstrap.name, REFRESH_TIMEOUT_S)
    except NotRunning:
        return bootstrap
    if current.cluster_id != bootstrap.cluster_id:
        return bootstrap
    if bootstrap._credentials is not None:
        # Keep the user's credentials, and take only the addresses.
        return msgspec.structs.replace(bootstrap, addresses=current.addresses)
    # The transport is this client's own choice, so keep it, and take everything else from Ray.
    return msgspec.structs.replace(current, transport=bootstrap.transport)


def _reduce_with_secret(bootstrap: Bootstrap) -> tuple[type[Bootstrap], tuple[Any, ...]]:
    """Pickle a bootstrap for ``multiprocessing``, whose pickles go only to related processes without Ray."""
    complete = bootstrap._with_remembered_secret()
    if complete._lacks_secret:
        complete = _find_again(complete)
        complete._remember_secret()
    return Bootstrap, msgspec.structs.astuple(complete)


ForkingPickler.register(Bootstrap, _reduce_with_secret)


def is_attached() -> bool:
    """Return whether this process is connected to a Ray cluster."""
    ray = sys.modules.get("ray")
    return ray is not None and ray.is_initialized()


def _after_fork_in_child() -> None:
    _inherited_clients.extend({*_clients, *_closing_clients, *_spare_clients})
    _clients.clear()
    _closing_clients.clear()
    _spare_clients.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


def _at_exit() -> None:
    """Deliver buffered records and disconnect all clients at process exit. See the ``ending`` module."""
    ending.flush_logging()
    ending.has_begun = True
    clients = [
        client for client in {*_clients, *_closing_clients, *_spare_clients} if client.pid == os.getpid()
    ]
    is_interrupted = False
    for client in clients:
        is_interrupted = client.end(is_interrupted=is_interrupted)
    if clients:
        io = clients[0].io
        with contextlib.suppress(TimeoutError):
            io.call(io.cancel_tasks(), CLOSE_TIMEOUT_S)
    ending.set_exit_code()


def _before_exit(pid: int) -> None:
    """Start the I/O thread just before exit, in case no Log has been used yet.

    The first user of a Log may be an ``atexit`` function, and these functions cannot start threads.
    """
    if pid == os.getpid():  # skip in forked multiprocessing children, which exit without atexit
        with contextlib.suppress(ConfigError):  # gevent or eventlet has replaced threads
            io_thread()


def _before_exit_of_child() -> None:
    """Arrange for buffered records to be delivered when a forked ``multiprocessing`` child exits.

    Such a child does not run ``atexit`` functions, but it does wait for its threads. An extra thread
    therefore waits until all other threads have ended, and then delivers the records.
    """
    if ending.is_forked_by_multiprocessing():
        threading.Thread(target=_after_other_threads, name="raftlog-exit", daemon=False).start()


def _after_other_threads() -> None:
    ours = threading.current_thread(), threading.main_thread()
    while others := [thread for thread in threading.enumerate() if not thread.daemon and thread not in ours]:
        with contextlib.suppress(RuntimeError):  # the thread is still starting
            others[0].join()
    _at_exit()


atexit.register(_at_exit)
if hasattr(threading, "_register_atexit"):  # a private hook, which concurrent.futures also uses
    with contextlib.suppress(RuntimeError):  # the main thread has ended already
        threading._register_atexit(_before_exit_of_child)
        threading._register_atexit(_before_exit, os.getpid())
