"""Manages the connections from this broker to others, and the addresses of all brokers.

There are two connections to each peer, so that a large frame cannot delay a heartbeat. The *control*
connection carries heartbeats, votes and everything else that is small and urgent. The *bulk* connection
carries entries and their acknowledgements. Each broker of a pair opens its own two connections, and sends its
Raft messages, including responses, only on those. A message for an unreachable peer is dropped, because Raft
resends what matters.

Connections to a broker's contacts are kept open (``contacts.py``). Other connections are opened on demand,
and closed after a minute without use.

Addresses are soft state that maps a broker id to (incarnation, host, port). The highest incarnation (broker
epoch) wins. Addresses are supplied by the process that starts the brokers, exchanged in handshakes, relayed
(``gossip.py``), and stored on disk.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from raftlog.broker.replication.message_codec import encode_messages
from raftlog.errors import ConnectionLost, ForeignDataDir, RaftlogError, StaleIncarnation
from raftlog.net.connection import RpcConnection
from raftlog.net.dialer import Dialer
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Runtime
from raftlog.net.rpc_peers import OneWay
from raftlog.raft.types import AppendRequest, AppendResponse, InstallSnapshot, Message
from raftlog.record.frame import Buffer

logger = logging.getLogger("raftlog.broker")

Address = tuple[int, str, int]
"""A broker's (incarnation, host, port). The incarnation is the broker's epoch, which increases with each
start.
"""

_DIAL_TIMEOUT_S: Final = 3.0
_BACKOFF_MIN_S: Final = 0.02
_BACKOFF_MAX_S: Final = 0.5
_BACKOFF_REFUSED_S: Final = 4.0
"""The maximum delay between attempts to reconnect to a broker after "connection refused".

The delay can be long. A restarted broker connects to this one by itself, or other brokers pass on its new
address.
"""
_IDLE_CLOSE_S: Final = 60.0
"""How long a connection that was opened for a single request may stay unused before it is closed.

This is longer than any request waits for its response.
"""
_LINKS_PER_FLUSH: Final = 64
"""The maximum number of peers whose queued messages are sent in one event loop iteration.

Sending to this many takes a few milliseconds.
"""
_FRAME_BYTES: Final = 8 * 1024 * 1024
"""The maximum size of the entries in one network frame, unless a single message is larger. A peer rejects
frames above ``FRAME_BYTES_MAX``, and many groups may have a large backlog for it when it comes back.
"""
_BULK: Final = frozenset({AppendRequest, AppendResponse, InstallSnapshot})


class _Link:
    """The control and bulk connections to one peer. A single task reopens them whenever they break."""

    __slots__ = (
        "broker_id",
        "bulk",
        "bulk_out",
        "control",
        "control_out",
        "first_attempt_done",
        "incarnation",
        "is_switching_to_tls",
        "one_way_out",
        "retry_now",
        "task",
    )

    def __init__(self, broker_id: int) -> None:
        self.broker_id = broker_id
        self.incarnation = -1
        """The peer's incarnation (broker epoch) when it was last connected."""
        self.control: RpcConnection | None = None
        self.bulk: RpcConnection | None = None
        self.control_out: list[Message] = []
        self.bulk_out: list[Message] = []
        self.one_way_out: list[OneWay] = []
        self.first_attempt_done = asyncio.Event()
        """Set once the first connection attempt has finished, whether it succeeded or not."""
        self.is_switching_to_tls = False
        """True if the connections were closed on purpose, to be reopened with TLS."""
        self.retry_now = asyncio.Event()
        self.task: asyncio.Task[None] | None = None


class Peers:
    """The connections from one broker to the others.

    Args:
        runtime: Provides the network and randomness.
        local: This broker's identity. Its ``address`` must be set before connections are opened.
        secret: The cluster's secret.
        on_up: Called when both connections to a broker are open. Its first argument is the broker id. The
            second is the broker's new incarnation (epoch) if that has changed since the last connection, and
            otherwise None.
        on_down: Called when one of the connections to a broker has broken.
        on_learned: Called when ``addresses`` has changed, so that it can be stored on disk.
        on_replaced: Called when a peer reports that this broker must stop, because a newer incarnation of it
            is running or it was removed from the cluster.
        uses_tls: Whether to use TLS from the start.

    Attributes:
        addresses: The address of each known broker, including this one.
        revision: Increases when the result of :meth:`is_up` or :meth:`is_down` may have changed for some
            broker.
    """

    def __init__(
        self,
        runtime: Runtime,
        local: LocalIdentity,
        secret: bytes,
        *,
        on_up: Callable[[int, int | None], None],
        on_down: Callable[[int], None],
        on_learned: Callable[[], None],
        on_replaced: Callable[[RaftlogError], None],
        uses_tls: bool = False,
    ) -> None:
        self._runtime = runtime
        self.local = local
        self._dialer = Dialer(runtime, secret, uses_tls=uses_tls)
        self._on_up = on_up
        self._on_down = on_down
        self._on_addresses_changed = on_learned
        self._on_replaced = on_replaced

        self._links: dict[int, _Link] = {}
        # The links that have messages queued for the next flush.
        self._links_to_flush: dict[_Link, None] = {}
        self._maintained_broker_ids: set[int] = set()
        self._last_used_s: dict[int, float] = {}
        """Maps a broker id to when its connections were last used. Only on-demand connections are listed."""
        self._is_flush_due = False
        self._removed_broker_ids: set[int] = set()
        self._closed = False
        # Increases whenever a peer may have gone up or down.
        self.revision = 0
        self.addresses: dict[int, Address] = {}

    # -- addresses -------------------------------------------------------------------------------------------

    def learn(self, addresses: Mapping[int, Address]) -> dict[int, Address]:
        """Store the addresses that are newer than the known ones, and return them."""
        new_addresses = {
            broker_id: address
            for broker_id, address in addresses.items()
            if address != self.addresses.get(broker_id) and self._is_newer(broker_id, address)
        }

        if new_addresses:
            self.addresses.update(new_addresses)
            self.revision += 1
            for broker_id in new_addresses:
                if broker_id in self._maintained_broker_ids or broker_id in self._links:
                    self._dial(broker_id)
            self._on_addresses_changed()
        return new_addresses

    def _is_newer(self, broker_id: int, address: Address) -> bool:
        stored_address = self.addresses.get(broker_id)
        if stored_address is None:
            return broker_id not in self._removed_broker_ids
        incarnation, _, _ = address
        stored_incarnation, _, _ = stored_address
        return broker_id != self.local.broker_id and incarnation > stored_incarnation

    def forget(self, broker_id: int) -> bool:
        """Disconnect from a broker that was removed from the cluster, and ignore its address from now on.

        Returns False if this was already done.
        """
        if broker_id in self._removed_broker_ids:
            return False
        self._removed_broker_ids.add(broker_id)
        self.addresses.pop(broker_id, None)
        if self._drop(broker_id):
            self._on_down(broker_id)
        return True

    # -- links -----------------------------------------------------------------------------------------------

    def keep(self, broker_id: int) -> None:
        """Connect to the broker as soon as its address is known, and stay connected."""
        self._maintained_broker_ids.add(broker_id)
        self._last_used_s.pop(broker_id, None)
        if broker_id not in self._links:
            self._dial(broker_id)

    def release(self, broker_id: int) -> None:
        """Stop keeping the connections to the broker open. They are closed once they have been unused for a
        while.
        """
        self._maintained_broker_ids.discard(broker_id)
        if broker_id in self._links:
            self.connect_temporarily(broker_id)

    def connect_temporarily(self, broker_id: int) -> None:
        """Connect to the broker temporarily, if its address is known."""
        if broker_id not in self._links:
            self._dial(broker_id)
        if broker_id not in self._maintained_broker_ids and broker_id in self._links:
            self._last_used_s[broker_id] = asyncio.get_running_loop().time()

    def close_unused(self) -> None:
        """Close the on-demand connections that have not been used for a while."""
        cutoff_s = asyncio.get_running_loop().time() - _IDLE_CLOSE_S
        unused_ids = [broker_id for broker_id, used_s in self._last_used_s.items() if used_s < cutoff_s]
        for broker_id in unused_ids:
            self._drop(broker_id)

    def _drop(self, broker_id: int) -> bool:
        """Close and forget the connections to a broker. Returns False if there were none."""
        self.revision += 1
        self._last_used_s.pop(broker_id, None)
        link = self._links.pop(broker_id, None)
        if link is None or link.task is None:
            return False
        self._links_to_flush.pop(link, None)
        link.task.cancel()
        link.first_attempt_done.set()
        return True

    def connect_now(self, broker_id: int) -> None:
        """Skip the reconnect backoff for a broker that has just connected to this one."""
        link = self._links.get(broker_id)
        if link is not None:
            link.retry_now.set()

    def is_up(self, broker_id: int) -> bool:
        """Return whether both connections to the broker are open. This is always true for this broker
        itself.
        """
        if broker_id == self.local.broker_id:
            return True
        link = self._links.get(broker_id)
        return link is not None and link.bulk is not None

    def is_down(self, broker_id: int) -> bool:
        """Return whether the broker is known to be unreachable: connecting to it has failed, or its address
        is unknown.
        """
        link = self._links.get(broker_id)
        if link is None:
            return broker_id not in self.addresses
        return link.bulk is None and link.first_attempt_done.is_set()

    async def connect(self, broker_id: int, timeout: float, *, bulk: bool = False) -> RpcConnection:
        """Return a connection like :meth:`connection`, but open it on demand if necessary.

        This waits only for the first connection attempt, and for at most ``timeout`` seconds.
        """
        self.connect_temporarily(broker_id)
        link = self._links.get(broker_id)
        if link is not None and not link.first_attempt_done.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await link.first_attempt_done.wait()
        return self.connection(broker_id, bulk=bulk)

    def connection(self, broker_id: int, *, bulk: bool = False) -> RpcConnection:
        """Return the control connection to a broker, or the bulk connection if ``bulk`` is set (for large
        messages).

        Raises:
            ConnectionLost: The connection is down.
        """
        link = self._links.get(broker_id)
        connection = None
        if link is not None:
            connection = link.bulk if bulk else link.control
        if connection is None:
            raise ConnectionLost(f"no connection to broker {broker_id}")
        return connection

    # -- messages --------------------------------------------------------------------------------------------

    def send(self, broker_id: int, message: Message) -> None:
        """Queue a Raft message for the next :meth:`flush`. The message is dropped if the broker is not
        connected.
        """
        link = self._links.get(broker_id)
        if link is None or link.bulk is None:
            self.connect_temporarily(broker_id)
            return
        if type(message) in _BULK:
            link.bulk_out.append(message)
        else:
            link.control_out.append(message)
        self._links_to_flush[link] = None

    def broadcast(self, message: OneWay) -> None:
        """Send a small message to every peer that is connected."""
        self.tell_all(self._links, message)

    def tell_all(self, broker_ids: Iterable[int], message: OneWay) -> None:
        """Send a small message to the given peers on their control connections."""
        for broker_id in sorted(broker_ids):
            link = self._links.get(broker_id)
            if link is not None and link.control is not None:
                link.one_way_out.append(message)
                self._links_to_flush[link] = None
        self.flush()

    def tell(self, broker_id: int, message: OneWay) -> None:
        """Send a small message to one peer immediately on the control connection, after flushing what is
        queued for it.
        """
        link = self._links.get(broker_id)
        if link is not None:
            if link in self._links_to_flush:
                del self._links_to_flush[link]
                _flush(link)
            _send(link.control, message)

    def flush(self) -> None:
        """Send the queued messages, in one frame per connection unless they are too large for that.

        If there are messages for very many brokers, later event loop iterations send the rest.
        """
        waiting = self._links_to_flush
        if not waiting:
            return
        if len(waiting) > _LINKS_PER_FLUSH:
            self._flush_some()
        else:
            for link in waiting:
                _flush(link)
            waiting.clear()

    def _flush_some(self) -> None:
        if self._is_flush_due:
            return
        for link in list(islice(self._links_to_flush, _LINKS_PER_FLUSH)):
            del self._links_to_flush[link]
            _flush(link)
        self._is_flush_due = True
        asyncio.get_running_loop().call_soon(self._continue_flush)

    def _continue_flush(self) -> None:
        self._is_flush_due = False
        self.flush()

    # -- connecting ------------------------------------------------------------------------------------------

    def _dial(self, broker_id: int) -> None:
        if self._closed or broker_id not in self.addresses or broker_id == self.local.broker_id:
            return
        link = self._links.get(broker_id)
        if link is None:
            link = self._links[broker_id] = _Link(broker_id)
            link.task = asyncio.get_running_loop().create_task(self._maintain(link))
        else:
            link.retry_now.set()
            latest_incarnation, _, _ = self.addresses[broker_id]
            if link.control is not None and link.incarnation < latest_incarnation:
                link.control.close()  # The process at the other end has been replaced by a newer one.

    def use_tls(self) -> None:
        """Use TLS from now on, and reopen existing plaintext connections with it.

        ``on_down`` is called only if reconnecting fails, so that the switch causes no leader elections.
        """
        self._dialer.uses_tls = True
        for link in self._links.values():
            for connection in (link.control, link.bulk):
                if connection is not None and not connection.peer.uses_tls:
                    link.is_switching_to_tls = True
                    connection.close()

    async def _maintain(self, link: _Link) -> None:
        """Keep the peer connected until this broker closes.

        ``revision`` is raised whenever the peer may have gone up or down, so that cached views of which
        brokers are reachable are recomputed.
        """
        backoff_s = _BACKOFF_MIN_S
        while not self._closed:
            down = asyncio.Event()
            try:
                control, bulk = await self._open_control_and_bulk(link.broker_id, down)
            except (StaleIncarnation, ForeignDataDir) as error:
                # The peer says that this broker must stop, because a newer process has replaced it or it was
                # removed from the cluster.
                link.first_attempt_done.set()
                self._on_replaced(error)
                return
            except Exception as error:  # noqa: BLE001 - otherwise the peer would never be connected again
                # ValueError and OverflowError mean that the stored address is invalid.
                is_expected = isinstance(error, (RaftlogError, ValueError, OverflowError))
                logger.log(
                    logging.DEBUG if is_expected else logging.ERROR,
                    "broker %d cannot reach broker %d: %r",
                    self.local.broker_id,
                    link.broker_id,
                    error,
                )
                link.first_attempt_done.set()
                self.revision += 1
                # The connections were closed on purpose, to reopen them with TLS, and their loss was not
                # reported. Report it now that reopening has failed.
                if link.is_switching_to_tls:
                    link.is_switching_to_tls = False
                    self._on_down(link.broker_id)
                backoff_s = await self._wait_before_retry(link, backoff_s, error)
                continue

            backoff_s = _BACKOFF_MIN_S
            await self._use_until_down(link, control, bulk, down)

    async def _use_until_down(
        self, link: _Link, control: RpcConnection, bulk: RpcConnection, down: asyncio.Event
    ) -> None:
        """Report the peer as up, wait until one of its connections breaks, and then close both."""
        link.is_switching_to_tls = False
        link.control = control
        link.bulk = bulk
        link.first_attempt_done.set()
        self.revision += 1
        # The incarnation counts the peer's starts. Report it only if it has changed, which means that the
        # peer has restarted.
        incarnation = control.peer.incarnation
        new_incarnation = incarnation if incarnation != link.incarnation else None
        link.incarnation = incarnation
        self._on_up(link.broker_id, new_incarnation)
        try:
            await down.wait()
        finally:
            link.control = link.bulk = None
            self.revision += 1
            link.control_out = []
            link.bulk_out = []
            link.one_way_out = []
            control.close()
            bulk.close()
        if not self._closed and not link.is_switching_to_tls:
            self._on_down(link.broker_id)

    async def _wait_before_retry(self, link: _Link, backoff_s: float, error: Exception) -> float:
        """Wait until the backoff has passed or an immediate retry is requested. Return the next backoff."""
        link.retry_now.clear()
        try:
            async with asyncio.timeout(backoff_s * self._runtime.random.uniform(0.5, 1.0)):
                await link.retry_now.wait()
        except TimeoutError:
            is_refused = isinstance(error.__cause__, ConnectionRefusedError)
            backoff_max_s = _BACKOFF_REFUSED_S if is_refused else _BACKOFF_MAX_S
            return min(backoff_s * 2, backoff_max_s)
        return _BACKOFF_MIN_S

    async def _open_control_and_bulk(
        self, broker_id: int, down: asyncio.Event
    ) -> tuple[RpcConnection, RpcConnection]:
        """Open both connections to the same process of a broker, or neither. ``down`` is set as soon as one
        of them closes.
        """
        control = await self._open(broker_id, "control", down)
        try:
            bulk = await self._open(broker_id, "bulk", down)
            if down.is_set():
                bulk.close()
                raise ConnectionLost(
                    f"cannot connect to broker {broker_id}: the first (control) connection broke while "
                    "the second (bulk) connection was being opened"
                )
            if bulk.peer.incarnation != control.peer.incarnation:
                bulk.close()
                raise ConnectionLost(
                    f"cannot connect to broker {broker_id}: it restarted while this broker was connecting "
                    "to it"
                )
        except BaseException:  # This includes cancellation, because one connection alone is of no use.
            control.close()
            raise
        return control, bulk

    async def _open(self, broker_id: int, purpose: str, down: asyncio.Event) -> RpcConnection:
        """Open one connection to a broker's last known address, and check that this broker is the one that
        answers. ``down`` is set when the connection closes.
        """
        _, host, port = self.addresses[broker_id]
        connection = await self._dialer.open(
            host,
            port,
            self.local,
            purpose=purpose,
            timeout=_DIAL_TIMEOUT_S,
            on_close=lambda _connection, _error: down.set(),
        )
        if connection.peer.broker_id != broker_id:
            connection.close()
            raise ConnectionLost(
                f"cannot connect to broker {broker_id}: its last known address, {host}:{port}, now "
                f"belongs to broker {connection.peer.broker_id}"
            )
        return connection

    async def close(self) -> None:
        """Close every connection and open no more."""
        self._closed = True
        tasks = [link.task for link in self._links.values() if link.task is not None]
        for broker_id in list(self._links):
            self._drop(broker_id)
        await asyncio.gather(*tasks, return_exceptions=True)


def _flush(link: _Link) -> None:
    if link.control_out:
        _send(link.control, *encode_messages(link.control_out))
        link.control_out = []
    if link.bulk_out:
        _send_entries(link.bulk, link.bulk_out)
        link.bulk_out = []
    if link.one_way_out:
        for message in link.one_way_out:
            _send(link.control, message)
        link.one_way_out = []


def _send_entries(connection: RpcConnection | None, messages: Sequence[Message]) -> None:
    """Send messages in order, in as many frames as needed."""
    frame, payload = encode_messages(messages)
    if len(messages) > 1 and sum(frame.lengths) > _FRAME_BYTES:
        half = len(messages) // 2
        _send_entries(connection, messages[:half])
        _send_entries(connection, messages[half:])
    else:
        _send(connection, frame, payload)


def _send(connection: RpcConnection | None, message: OneWay, payload: Sequence[Buffer] = ()) -> None:
    """Send a message, or drop it if the connection is down or closing."""
    if connection is not None and not connection.closed:
        connection.send(message, payload, skip_batching=True)
