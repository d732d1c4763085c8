"""The cluster client, which holds the metadata and the connections, and sends requests to partition leaders.

A single task finds the leaders of all partitions that need one (:meth:`ClusterClient._search_for_leaders`).
It queries all brokers that host these partitions concurrently, and merges their responses by the rules in
``metadata_cache``. The search for a partition ends once there is an open connection to its leader. When a
broker dies, the new leaders of its hundreds of partitions are therefore found together.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence, Sized
from functools import partial
from numbers import Integral
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.client.cluster.activity_reporter import ActivityReporter
from raftlog.client.cluster.arguments import check_request
from raftlog.client.cluster.connections import Bootstrap, Connections
from raftlog.client.cluster.dependents import Dependents
from raftlog.client.cluster.full_disk import FullDiskTracker
from raftlog.client.cluster.leaderless import LeaderlessDiagnosis
from raftlog.client.cluster.metadata_cache import NO_LEADER, MetadataCache, PartitionView, TopicView
from raftlog.client.cluster.outages import background_context, inherits_deadline
from raftlog.client.cluster.producer_id_pool import ProducerIdPool
from raftlog.client.cluster.retry import BACKOFF, is_retriable, retry
from raftlog.client.cluster.suggestions import Suggestions
from raftlog.errors import (
    Busy,
    Closed,
    NotLeader,
    RaftlogError,
    RequestTimeout,
    StorageFull,
    UnknownPartition,
    UnknownReplica,
    UnknownTopic,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.network import Runtime
from raftlog.net.rpc import Request, WireError
from raftlog.net.rpc_metadata import MetadataRequest, MetadataResponse, PartitionRow, TopicRow
from raftlog.record.frame import Buffer
from raftlog.util.commands import for_cluster
from raftlog.util.names import validate_topic_name
from raftlog.util.wire_errors import from_wire

__all__ = ["Bootstrap", "ClusterClient"]

R = TypeVar("R", bound=msgspec.Struct)

REQUEST_TIMEOUT_S: Final = 10.0
LOOKUP_ROUND_S: Final = 0.25
"""How long the client waits for responses each time that it asks several brokers who leads a partition."""
_QUERY_ALL_HOSTS_MAX: Final = 8
"""If at most this many brokers host partitions whose leader is unknown, the client asks all of them at once.
If more brokers host such partitions, each lookup round queries only some of them.
"""
UNKNOWN_TOPIC_GRACE_S: Final = 0.3
"""How long the client keeps retrying the lookup of an unknown topic, which may just have been created through
another broker.
"""
METADATA_AGE_S: Final = 10.0
"""Metadata is refreshed at this interval even if nothing fails."""
OVERDUE_RESPONSE_S: Final = 0.5
"""If a leader has not responded after this time, the client checks whether the leader has changed
(:meth:`ClusterClient.refresh_soon`).
"""
WATCH_S: Final = 0.25
"""The interval at which users of the cluster client check whether a leader's response is overdue."""

_REFRESH_WAIT_S: Final = 1.0
"""The longest time that a metadata refresh waits for a response before the next refresh may start. The
queried brokers may be down.
"""
_REFRESH_FANOUT: Final = 3
"""The number of brokers that a metadata refresh queries concurrently."""
LEAVE_S: Final = 30.0
"""How long :meth:`ClusterClient.close` waits for the handles that are still open, such as consumers. The
records of a producer have their own timeout instead.
"""

LeadersChanged = Callable[[list[PartitionView]], None]


class OpenProducer(Protocol):
    """A producer that may have undelivered records."""

    @property
    def has_undelivered(self) -> bool: ...

    async def leave(self, timeout: float | None = None, *, waits: bool = True) -> None:
        """Deliver the buffered records and close. See :meth:`ProducerCore.leave`."""


class _LastRefresh(NamedTuple):
    """A broker's last metadata refresh."""

    connection: RpcConnection
    topics: list[str]
    """The topics that were requested."""
    token: int
    """The token in the broker's response, which identifies the metadata that the client has already seen."""


class ClusterClient:
    """Metadata cache, connections and leader discovery, on one event loop.

    Args:
        runtime: The network, random number generator and wall clock.
        bootstrap: The cluster's id and secret, and the initial broker addresses.
        client_id: The name of this client in the brokers' logs and in ``ClusterInUse``.
        refresh: Looks up the brokers' current addresses. It is called when no known address responds.
        identities: The pool of reusable producer ids. By default the client has its own pool.
        role: "client" or "controller".
    """

    def __init__(
        self,
        runtime: Runtime,
        bootstrap: Bootstrap,
        client_id: str,
        refresh: Callable[[], Awaitable[Bootstrap]] | None = None,
        identities: ProducerIdPool | None = None,
        *,
        role: str = "client",
    ) -> None:
        self.runtime = runtime
        self.bootstrap = bootstrap
        self.name: Final = bootstrap.name
        """The name of the cluster, for use in error messages and in the shell commands that they suggest."""
        self.client_id = client_id
        self.identities = identities or ProducerIdPool()
        self.cache = MetadataCache()
        self.may_forget_topics = True
        """False once all topics were listed, because the caller may rely on finding them in the cache."""
        self.connections = Connections(
            runtime, bootstrap, client_id, refresh=refresh, on_change=self._on_connections_changed, role=role
        )
        self.metadata_view = PartitionView("metadata", b"", 0, PartitionRow(replicas=[]))
        """Represents the Raft group that stores the cluster's metadata as if it were a partition, so that the
        same code can find its leader.
        """
        self.commit_orders: Final = itertools.count(1)
        """Generates sequence numbers for offset commits. See ``OffsetCommitRequest.order``."""
        self.fetch_sessions: Final = itertools.count(1)
        """Generates fetch session ids. All consumers draw from this counter because they share
        connections.
        """
        self.leader_change_callbacks: dict[LeadersChanged, None] = {}
        """Callbacks that are notified of changes to partitions. Each is called with a list of the affected
        partitions. A partition is affected if its leader changed, if it was newly added, or if its topic was
        deleted. This is a dict rather than a set so that the call order is deterministic.
        """
        self.producers: dict[OpenProducer, None] = {}
        """The producers that are not closed."""
        self.on_records_dropped: Callable[[], None] = lambda: None
        """Called when a producer that the program has not closed drops records."""
        self.is_stopped_by_process: Callable[[], bool] = lambda: False
        """Returns whether this process has stopped the cluster."""
        self.dependents: Final = Dependents()
        self.activity: Final = ActivityReporter(
            self.connections, partial(_has_any, self.producers, self.dependents)
        )
        """Tells the brokers when this client is idle. It is started only in clients that users create."""
        self.metadata_age_s = METADATA_AGE_S
        self.last_error: RaftlogError | None = None
        """The most recent error from a failed attempt to reach any broker."""
        self.suggestions: Suggestions | None = None
        """Suggests similar names for unknown topics and groups. Only clients that users create have one,
        because only their errors are read by people.
        """
        self.full_disk: Final = FullDiskTracker(runtime.wall_ms)
        self.leaderless = LeaderlessDiagnosis(bootstrap.name)
        self._brokers_awaiting_response: set[int] = set()
        """The ids of the brokers that were asked for partition leaders and have not responded yet. Used only
        in large clusters, to avoid asking the same broker again.
        """
        # One background task searches for the leaders of all partitions that callers are waiting for.
        self._leader_waiters: dict[PartitionView, list[asyncio.Future[RpcConnection]]] = {}
        self._leader_search_wakeup = asyncio.Event()
        self._has_new_leader_waiter = False
        self._leader_search_task: asyncio.Task[None] | None = None
        self._topics_to_refresh: set[str] = set()
        self._last_refreshes: dict[int, _LastRefresh] = {}
        """Each broker's last metadata refresh by broker id, so that the next one can request only the
        changes.
        """
        self._is_refreshing = False
        self._refresh_timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closed = False
        self.loop_shutdown_hook: object = None
        """Keeps alive the helper object that closes this client when the event loop shuts down."""

    # -- metadata --------------------------------------------------------------------------------------------

    @inherits_deadline
    async def topic(self, name: str, *, timeout: float) -> TopicView:
        """Return a topic from the cache, or look it up at the brokers.

        Args:
            timeout: The timeout in seconds.

        Raises:
            InvalidTopic: The name is not a valid topic name.
            UnknownTopic: Up-to-date brokers reported for UNKNOWN_TOPIC_GRACE_S that the topic does not exist.
            PermissionDenied: The user is not allowed to describe the topic.
            ConnectionLost, RequestTimeout: No broker responds in time.
        """
        cached = self.cache.topics.get(name)
        if cached is not None:
            return cached
        validate_topic_name(name)

        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        grace_deadline = 0.0  # This is set when the topic is first found to be missing.

        async def attempt_lookup() -> TopicView:
            """Look the topic up once. Raise UnknownTopic only if a broker with current metadata lacks it, and
            otherwise Busy, which is retried.
            """
            nonlocal grace_deadline
            connection = await self.connections.any(deadline=deadline)
            # One broker may not have applied the topic's creation yet, so once the topic has been
            # found missing, which sets ``grace_deadline``, the retries ask all brokers.
            request_metadata = self._request_metadata_from_all if grace_deadline else self._request_metadata
            response = await request_metadata(connection, [name], timeout)
            view = self.cache.topics.get(name)
            if view is not None:
                return view

            self.raise_if_denied(response, name)
            grace_deadline = grace_deadline or loop.time() + UNKNOWN_TOPIC_GRACE_S
            if response.version < self.cache.version:
                raise Busy(
                    f"cannot determine whether topic {name!r} exists: all reachable brokers have "
                    f"outdated metadata (version {response.version})"
                )
            if response.metadata_leader < 0:
                raise Busy(
                    f"cannot determine whether topic {name!r} exists: the metadata has no leader at the "
                    "moment, or the broker is still starting"
                )
            raise UnknownTopic(f"there is no topic {name!r}")

        def should_retry(error: BaseException) -> bool:
            return is_retriable(error) or (isinstance(error, UnknownTopic) and loop.time() < grace_deadline)

        async with self.suggesting_topic(name):
            return await retry(
                attempt_lookup, random=self.runtime.random, deadline=deadline, retriable=should_retry
            )

    async def current_topic(self, name: str, *, timeout: float) -> TopicView:
        """Return a topic like :meth:`topic`, but refresh its cached metadata first.

        Use this for an operation on a whole topic. Another client may just have recreated the topic or added
        partitions. With stale metadata, the operation would fail or miss partitions.
        """
        if name in self.cache.topics:
            await self.metadata([name], timeout=timeout)
        return await self.topic(name, timeout=timeout)

    def suggesting_topic(self, name: str) -> contextlib.AsyncExitStack:
        """Return a context manager that adds a "did you mean" hint to an UnknownTopic error for this name.

        This is deliberately not an async generator. Topics are still looked up while a closing event loop
        delivers its last records, and no async generator may start at that point.
        """

        async def suggest(_kind: object, error: BaseException | None, _trace: object) -> None:
            if isinstance(error, UnknownTopic) and self.suggestions is not None:
                known = [view.name for view in self.cache.topics.values() if not view.internal]
                if remark := await self.suggestions.for_topic(name, known, self._list_topics):
                    raise UnknownTopic(error.message + remark, **error.details) from None

        stack = contextlib.AsyncExitStack()
        stack.push_async_exit(suggest)
        return stack

    async def _list_topics(self) -> list[str]:
        """Return the names of all topics except internal ones.

        The topics are not added to the cache, because the client would then keep refreshing their metadata.
        """
        connection = await self.connections.any()
        request = MetadataRequest(topics=None, without_brokers=True)
        answer, _ = await connection.call(request, (), timeout=REQUEST_TIMEOUT_S)
        return [row.name for row in answer.topics if not row.internal]

    async def same_topic(self, name: str, topic_id: bytes, *, timeout: float) -> TopicView:
        """Return the topic with this name, after checking that it still has the given topic id.

        Offsets from a deleted topic are meaningless in a new topic of the same name.

        Raises:
            UnknownTopic: The topic was deleted.
            Any error that :meth:`topic` raises.
        """
        view = await self.topic(name, timeout=timeout)
        if view.topic_id != topic_id:  # the id may come from a client with newer metadata
            await self.metadata([name], timeout=timeout)
            view = await self.topic(name, timeout=timeout)
        if view.topic_id != topic_id:
            raise UnknownTopic(
                f"cannot use these offsets: topic {name!r} was deleted and created again after they were read"
            )
        return view

    async def partition(self, topic: str, index: int, *, timeout: float) -> PartitionView:
        """Return one partition of a topic. If the cache lacks it, ask the brokers whether it was just added.

        Raises:
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        view = await self.topic(topic, timeout=timeout)
        if is_beyond(index, len(view.partitions)):

            async def attempt_lookup() -> MetadataResponse:
                # Ask all brokers, because one of them may not have applied the change yet.
                connection = await self.connections.any(deadline=deadline)
                return await self._request_metadata_from_all(connection, [topic], timeout)

            await retry(attempt_lookup, random=self.runtime.random, deadline=deadline)
            view = await self.topic(topic, timeout=timeout)
        return partition_of(view, index)

    @inherits_deadline
    async def metadata(self, topics: list[str] | None = None, *, timeout: float) -> MetadataResponse:
        """Request metadata from any broker.

        Responses that are older than the cache are rejected, because a broker that has just started may be
        behind.

        Args:
            topics: The topic names, or None for all topics.
            timeout: The timeout in seconds.

        Raises:
            Busy, ConnectionLost, RequestTimeout: No broker responded with up-to-date metadata in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        if topics is None:
            self.may_forget_topics = False

        async def attempt_lookup() -> MetadataResponse:
            connection = await self.connections.any(deadline=deadline)
            answer = await self._request_metadata(connection, topics, timeout)
            self._reject_outdated(answer)
            return answer

        return await retry(attempt_lookup, random=self.runtime.random, deadline=deadline)

    @inherits_deadline
    async def list_topics(self, among: list[str] | None = None, *, timeout: float) -> list[TopicRow]:
        """List the topics that the user may see, or only those of them that ``among`` names.

        Unlike :meth:`metadata`, this adds only the named topics to the cache. The client downloads every
        cached topic again whenever any topic changes, so a worker should cache only its own.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        self.may_forget_topics = False

        async def attempt_listing() -> list[TopicRow]:
            connection = await self.connections.any(deadline=deadline)
            answer, _ = await self.call(connection, MetadataRequest(None, among=among), timeout=timeout)
            rows = answer.topics
            cached = [row for row in rows if among is not None or row.name in self.cache.topics]
            self._apply_metadata(msgspec.structs.replace(answer, topics=cached))
            self._reject_outdated(answer)
            return rows

        return await retry(attempt_listing, random=self.runtime.random, deadline=deadline)

    def _reject_outdated(self, answer: MetadataResponse) -> None:
        if answer.version < self.cache.version:
            raise Busy(
                f"the broker has outdated metadata (version {answer.version}); this client has "
                f"already seen version {self.cache.version}"
            )

    async def _request_metadata_from_all(
        self, first: RpcConnection, topics: list[str] | None, timeout: float
    ) -> MetadataResponse:
        """Request metadata from several brokers, and return the most up-to-date response.

        The connection ``first`` is asked first. All connected brokers are asked next, and get LOOKUP_ROUND_S
        to respond.
        """
        answers = [await self._request_metadata(first, topics, timeout)]
        for broker in self.connections.links:
            self.connections.dial(broker)

        async def ask(connection: RpcConnection) -> None:
            with contextlib.suppress(RaftlogError):  # another broker may still respond
                answers.append(await self._request_metadata(connection, topics, REQUEST_TIMEOUT_S))

        await asyncio.wait(
            [self.spawn(ask(connection)) for connection in self.connections.open_connections()],
            timeout=LOOKUP_ROUND_S,
        )
        return max(answers, key=attrgetter("version"))

    async def _request_metadata(
        self,
        connection: RpcConnection,
        topics: list[str] | None,
        timeout: float,
        seen: int = 0,
        *,
        omit_brokers: bool = False,
    ) -> MetadataResponse:
        request = MetadataRequest(topics, seen=seen, without_brokers=omit_brokers)
        response, _ = await self.call(connection, request, timeout=timeout)
        self._apply_metadata(response)
        return response

    def _apply_metadata(self, response: MetadataResponse) -> None:
        self.connections.learn(response.brokers)
        self.metadata_view.replicas = sorted(self.connections.links)

        changed = self.cache.merge(response)
        if self.metadata_view.learn(response.metadata_leader, response.metadata_term):
            changed.append(self.metadata_view)
        self._notify_leaders_changed(changed)

        denied = [view for view in self._leader_waiters if view.topic in response.refused]
        for view in denied:
            refusal = response.refused[view.topic]
            for future in self._leader_waiters.pop(view):
                if not future.done():
                    future.set_exception(self.error_from(refusal))

        if self._refresh_timer is None and not self._closed:
            self._set_refresh_timer()

    def error_from(self, sent: WireError) -> RaftlogError:
        """Rebuild the exception that a broker has sent in a response. If its hint suggests a shell command,
        fill in this cluster's name.
        """
        return for_cluster(from_wire(sent.name, sent.message, sent.details), self.name)

    def raise_if_denied(self, response: MetadataResponse, topic: str) -> None:
        """Raise the broker's error if the response denies this user access to the topic."""
        if (denial := response.refused.get(topic)) is not None:
            raise self.error_from(denial)

    def _notify_leaders_changed(self, changed: list[PartitionView]) -> None:
        if changed:
            for callback in list(self.leader_change_callbacks):
                callback(changed)

    async def topic_created(self, row: TopicRow, version: int, *, timeout: float) -> TopicView:
        """Cache a newly created topic as the metadata leader described it, and return its view.

        Raises:
            UnknownTopic: The topic has already been deleted again.
        """
        self._notify_leaders_changed(self.cache.learn(row, version))
        self._resolve_leader_waiters()
        # The cache ignores the description if it has seen a newer version in the meantime, for example that
        # of another new topic. The topic is then looked up.
        return await self.topic(row.name, timeout=timeout)

    def topic_deleted(self, name: str, version: int) -> None:
        """Remove a topic from the cache, after the metadata leader has confirmed its deletion."""
        self._notify_leaders_changed(self.cache.forget([name], version))
        self._resolve_leader_waiters()

    def forget_topics(self) -> None:
        """Discard the cached topics, so that they are looked up again as in a new client.

        The client must have no open handles, because their views of the topics would no longer be updated.
        """
        self.cache = MetadataCache()
        self._topics_to_refresh.clear()
        self._last_refreshes.clear()
        self.metadata_age_s = METADATA_AGE_S
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()
            self._refresh_timer = None

    def _set_refresh_timer(self) -> None:
        delay = self.metadata_age_s * self.runtime.random.uniform(0.9, 1.1)
        self._refresh_timer = asyncio.get_running_loop().call_later(delay, self._on_refresh_timer)

    def _on_refresh_timer(self) -> None:
        """Refresh the metadata, because leaders and addresses change even if no request fails."""
        self._set_refresh_timer()
        self.refresh_soon(self.cache.topics)

    def refresh_soon(self, topics: Iterable[str]) -> None:
        """Refresh the metadata of these topics in the background, from a few random brokers."""
        self._topics_to_refresh.update(topics)
        if not self._is_refreshing:
            self._is_refreshing = True
            self.spawn(self._refresh())

    async def _refresh(self) -> None:
        """Refresh the metadata of all outdated topics in one request, and pause before the next refresh.

        When leaders are busy, hundreds of consumers may ask for a refresh at the same time. A separate
        request for each of them would add to the brokers' load.
        """
        loop = asyncio.get_running_loop()
        try:
            while self._topics_to_refresh:
                names = sorted(self._topics_to_refresh)
                self._topics_to_refresh = set()

                # Query several brokers: a single one may never respond, or may not know the new leader.
                connections = self.connections.open_connections()
                begin = loop.time()
                chosen = self.runtime.random.sample(connections, min(len(connections), _REFRESH_FANOUT))
                requests = [self.spawn(self._request_changes(connection, names)) for connection in chosen]
                if not connections:
                    requests.append(self.spawn(self._connect_and_request_metadata(names)))

                # Pause for at least WATCH_S. The topics that callers add meanwhile share the next request.
                await asyncio.sleep(WATCH_S)
                # A busy broker takes a while to describe thousands of partitions. The slower the response,
                # the longer the client therefore waits before the next refresh.
                await asyncio.wait(requests, timeout=_REFRESH_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
                extra_wait_s = loop.time() - begin - WATCH_S
                # Without the limit, a process that was suspended for a day would not refresh for another day.
                await asyncio.sleep(min(extra_wait_s, _REFRESH_WAIT_S))
        finally:
            self._is_refreshing = False

    async def _request_changes(self, connection: RpcConnection, topics: list[str]) -> None:
        """Request the metadata that has changed since this broker last responded for the same topics."""
        broker_id = connection.peer.broker_id
        last = self._last_refreshes.get(broker_id)
        seen = 0
        # A token is valid only for the same request on the same connection.
        if last is not None and last.connection == connection and last.topics == topics:
            seen = last.token

        with contextlib.suppress(RaftlogError):  # another broker may still respond
            answer = await self._request_metadata(connection, topics, REQUEST_TIMEOUT_S, seen)
            self._last_refreshes[broker_id] = _LastRefresh(connection, topics, answer.state)
            self._resolve_leader_waiters()

    async def _connect_and_request_metadata(self, topics: list[str]) -> None:
        with contextlib.suppress(RaftlogError):
            await self._request_metadata_ignoring_errors(await self.connections.any(), topics)

    # -- calls -----------------------------------------------------------------------------------------------

    async def call(
        self,
        connection: RpcConnection,
        request: Request[R],
        payload: Sequence[Buffer] = (),
        *,
        timeout: float,
    ) -> tuple[R, memoryview]:
        """Send a request on a connection and wait for the response.

        If the request times out, the connection is closed, because TCP may take minutes to detect a dead
        peer.
        """
        try:
            return await connection.call(request, payload, timeout=min(timeout, REQUEST_TIMEOUT_S))
        except RequestTimeout:
            connection.close()
            raise
        except StorageFull as error:
            self.full_disk.note(error)
            raise

    @inherits_deadline
    async def call_any(self, request: Request[R], *, timeout: float) -> R:
        """Send a request to any broker, and retry for up to ``timeout`` seconds.

        A broker that fails may be partitioned from the others, so it is retried only after all others were
        tried.

        Raises:
            ConfigError: The request contains values that brokers cannot decode.
            RaftlogError: The error of the last attempt.
        """
        check_request(request)
        deadline = asyncio.get_running_loop().time() + timeout
        failed: set[int] = set()

        async def attempt() -> R:
            connection = await self.connections.any(failed, deadline=deadline)
            try:
                response, _ = await self.call(connection, request, timeout=timeout)
                return response
            except RaftlogError:
                failed.add(connection.peer.broker_id)
                # Once every broker has failed, all of them may be tried again.
                if failed >= self.connections.links.keys():
                    failed.clear()
                raise

        return await retry(attempt, random=self.runtime.random, deadline=deadline)

    def open_bucket(self, url: str) -> Bucket:
        """Open a folder of the cluster's archive. The simulator replaces this method."""
        from raftlog.archive.open_bucket import open_bucket

        return open_bucket(url, exists=True)

    @inherits_deadline
    async def call_leader(
        self,
        view: PartitionView,
        request: Request[R],
        payload: Sequence[Buffer] = (),
        *,
        timeout: float,
        retriable: Callable[[BaseException], bool] = is_retriable,
    ) -> tuple[R, memoryview]:
        """Find the leader of a partition and send it a request, retrying for up to ``timeout`` seconds.

        Raises:
            ConfigError: The request contains values that brokers cannot decode.
            RaftlogError: The error of the last attempt.
        """
        check_request(request)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout

        async def attempt() -> tuple[R, memoryview]:
            left_s = max(deadline - loop.time(), 0.001)
            try:
                async with asyncio.timeout(left_s):
                    connection = await self.seek_leader(view)
            except TimeoutError as error:
                raise self.no_leader(view, timeout) from error

            try:
                return await self.call(connection, request, payload, timeout=left_s)
            # Update the cached leader, so that the next attempt goes to another broker.
            except (NotLeader, UnknownReplica) as error:
                self.note_not_leader(view, connection, error)
                raise

        return await retry(attempt, random=self.runtime.random, deadline=deadline, retriable=retriable)

    # -- who leads -------------------------------------------------------------------------------------------

    def route(self, view: PartitionView) -> RpcConnection | None:
        """Return the open connection to the partition's leader, or None if the leader is unknown or not
        connected.
        """
        link = self.connections.links.get(view.leader)
        return None if link is None else link.open()

    def note_not_leader(self, view: PartitionView, connection: RpcConnection, error: RaftlogError) -> None:
        """Record that a broker does not lead the partition, and apply the leader hint from its error."""
        hint = error.details.get("leader")
        term = error.details.get("term")
        known_term = view.term if term is None else int(term)
        view.deny(connection.peer.broker_id, known_term)
        if hint is not None and hint != connection.peer.broker_id:
            view.learn(int(hint), known_term)

    def seek_leader(self, view: PartitionView) -> asyncio.Future[RpcConnection]:
        """Return a future that resolves to a connection to the partition's leader.

        The future fails only if the topic is deleted, the user may not describe it, or this client is closed.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[RpcConnection] = loop.create_future()
        if self._closed:
            future.set_exception(Closed("this client is closed"))
            return future

        connection = None if view.deleted else self.route(view)
        if connection is not None:
            future.set_result(connection)
            return future

        # One background task searches for the leaders of all waiting callers. Wake it, or start it.
        self._leader_waiters.setdefault(view, []).append(future)
        future.add_done_callback(partial(self._leader_waiter_done, view))
        self._has_new_leader_waiter = True
        self._leader_search_wakeup.set()

        if self._leader_search_task is None:
            self._leader_search_task = self.spawn(self._search_for_leaders())
            self._leader_search_task.add_done_callback(self._on_leader_search_ended)
        return future

    def _leader_waiter_done(self, view: PartitionView, future: asyncio.Future[RpcConnection]) -> None:
        """Remove a cancelled future from those that wait for the partition's leader."""
        futures = self._leader_waiters.get(view, [])
        if future.cancelled() and future in futures:
            futures.remove(future)
            if not futures:
                del self._leader_waiters[view]

    def no_leader(self, view: PartitionView, seconds: float) -> RequestTimeout:
        """Build the error for a partition whose leader was not found in time."""
        no_broker_reachable = self.last_error is not None and not self.connections.open_connections()
        why = str(self.last_error) if no_broker_reachable else self.leaderless.why(view)
        reason = f": {why}" if why else ""
        return RequestTimeout(
            f"no leader of {view} was found within {seconds:g} s{reason}", indeterminate=False
        )

    async def _search_for_leaders(self) -> None:
        """Keep asking the brokers for the leaders that callers are waiting for, until no caller is left."""
        attempt = 0
        while True:
            self._leader_search_wakeup.clear()
            self._resolve_leader_waiters()
            if not self._leader_waiters:
                return

            # A caller that has just begun to wait must not inherit the long backoff of an older search.
            attempt = 1 if self._has_new_leader_waiter else attempt + 1
            self._has_new_leader_waiter = False
            await self._query_replica_hosts()
            self._resolve_leader_waiters()
            # If a partition stays leaderless for seconds, find out why and log it.
            await self.leaderless.diagnose(self._leader_waiters, self.connections.open_connections())

            if self._leader_waiters and not self._has_new_leader_waiter:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(BACKOFF.delay(attempt, self.runtime.random)):
                        await self._leader_search_wakeup.wait()

    def _on_leader_search_ended(self, task: asyncio.Task[None]) -> None:
        """Restart the search for leaders if callers are still waiting. If it has failed, fail them too."""
        self._leader_search_task = None
        is_loop_stopping = task.cancelled() and not self._closed
        has_ended_normally = not task.cancelled() and task.exception() is None
        if self._leader_waiters and (is_loop_stopping or has_ended_normally):
            # Callers are still waiting for partition leaders, so restart the task that looks for them. This
            # happens if producers are delivering records while the loop shuts down, or if a caller began to
            # wait just after the task had ended.
            self._leader_search_task = self.spawn(self._search_for_leaders())
            self._leader_search_task.add_done_callback(self._on_leader_search_ended)
            return

        error = Closed("this client is closed") if task.cancelled() else task.exception()
        self._fail_leader_waiters(error)

    def _fail_leader_waiters(self, error: BaseException | None) -> None:
        waiters = self._leader_waiters
        self._leader_waiters = {}
        for futures in waiters.values():
            for future in futures:
                if not future.done():
                    future.set_exception(error or Closed("this client is closed"))

    def _on_connections_changed(self) -> None:
        """Check whether the leaders that callers are waiting for are now reachable. Called when a connection
        opens or closes.
        """
        self._resolve_leader_waiters()

    def _resolve_leader_waiters(self) -> None:
        """Wake the callers that are waiting for a partition's leader, if that leader is now connected.

        If the leader is known but not connected, start connecting to it.
        """
        for view in list(self._leader_waiters):
            connection = self.route(view)
            if connection is None and not view.deleted:
                if view.leader != NO_LEADER and not self._closed:
                    self.connections.dial(view.leader)
                continue

            for future in self._leader_waiters.pop(view):
                if future.done():
                    continue
                if view.deleted or connection is None:
                    future.set_exception(UnknownTopic(f"topic {view.topic!r} was deleted"))
                else:
                    future.set_result(connection)

    async def _query_replica_hosts(self) -> None:
        """Query the brokers that host partitions with an unknown leader, and wait up to LOOKUP_ROUND_S for
        their responses.
        """
        topics = sorted({view.topic for view in self._leader_waiters if view is not self.metadata_view})
        hosts = {broker for view in self._leader_waiters for broker in view.replicas}
        for broker in hosts:
            self.connections.dial(broker)

        connections = [
            connection for broker in hosts if (connection := self.connections.open(broker)) is not None
        ]
        if len(connections) > _QUERY_ALL_HOSTS_MAX:
            by_broker = {connection.peer.broker_id: connection for connection in connections}
            await self._query_one_host_per_partition(by_broker, topics)
            return

        if not connections:
            # None of the hosts is connected, so ask any broker. It may know their new addresses.
            any_broker = await self._connect_to_any_broker()
            if any_broker is None:
                return  # The next round tries again.
            connections = [any_broker]

        requests = [
            self.spawn(self._request_metadata_ignoring_errors(connection, topics))
            for connection in connections
        ]
        await asyncio.wait(requests, timeout=LOOKUP_ROUND_S)

    async def _connect_to_any_broker(self) -> RpcConnection | None:
        """Return a connection to any broker, or None if there is none within LOOKUP_ROUND_S."""
        try:
            async with asyncio.timeout(LOOKUP_ROUND_S):
                return await self.connections.any()
        except RaftlogError as error:
            self.last_error = error
            return None
        except TimeoutError:
            return None

    async def _query_one_host_per_partition(self, hosts: dict[int, RpcConnection], topics: list[str]) -> None:
        """For each partition whose leader is unknown, ask just one of the brokers that host it. Used in large
        clusters.

        Every response covers all partitions of the topics, so querying all hosts would be wasteful. The hosts
        are chosen randomly in each round, skipping those whose previous response is still outstanding.
        """
        chosen: dict[int, asyncio.Task[None]] = {}
        for view in self._leader_waiters:
            available = [
                host
                for host in view.replicas
                if host in hosts and host not in self._brokers_awaiting_response
            ]
            is_covered = not chosen.keys().isdisjoint(view.replicas)
            if is_covered or not available:
                continue

            broker_id = self.runtime.random.choice(available)
            self._brokers_awaiting_response.add(broker_id)
            # Only the first response needs to list the brokers.
            task = self.spawn(
                self._request_metadata_ignoring_errors(hosts[broker_id], topics, omit_brokers=bool(chosen))
            )
            task.add_done_callback(partial(self._on_broker_responded, broker_id))
            chosen[broker_id] = task

        if chosen:
            await asyncio.wait(chosen.values(), timeout=LOOKUP_ROUND_S)

    def _on_broker_responded(self, broker_id: int, _task: asyncio.Task[None]) -> None:
        self._brokers_awaiting_response.discard(broker_id)

    async def _request_metadata_ignoring_errors(
        self, connection: RpcConnection, topics: list[str], *, omit_brokers: bool = False
    ) -> None:
        with contextlib.suppress(RaftlogError):  # another broker or the next round may succeed
            await self._request_metadata(connection, topics, REQUEST_TIMEOUT_S, omit_brokers=omit_brokers)
            self._resolve_leader_waiters()

    # -- background tasks, and the end -----------------------------------------------------------------------

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background, until this client is closed."""
        task = asyncio.get_running_loop().create_task(work, context=background_context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def keep_running(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a background coroutine that is needed to deliver records, and restart it if it is cancelled.

        When an event loop shuts down, it cancels all of its tasks before producers have delivered their last
        records.
        """
        self.restart_if_cancelled(self.spawn(work()), lambda: self.keep_running(work))

    def restart_if_cancelled(self, task: asyncio.Task[None], again: Callable[[], object]) -> None:
        """Call ``again`` if the task is cancelled before this client is closed; see :meth:`keep_running`."""

        def on_done(_task: asyncio.Task[None]) -> None:
            if task.cancelled() and not self._closed:
                again()

        task.add_done_callback(on_done)

    @property
    def has_handles(self) -> bool:
        """Whether a producer, consumer, queue or run is still open."""
        return _has_any(self.producers, self.dependents)

    async def close_handles(self, timeout: float = LEAVE_S) -> None:
        """Close queues, runs and consumers, and then the producers, which deliver their buffered records."""
        await self.dependents.close_all(timeout)
        if self.producers:
            await asyncio.gather(*(producer.leave(timeout) for producer in list(self.producers)))

    async def close(self) -> None:
        """Close the client's handles, and then its connections.

        Callers that are waiting for a leader fail with Closed.
        """
        await self.close_handles()

        self._closed = True
        self.activity.close()
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()

        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await self.connections.close()
        if tasks:
            await asyncio.wait(tasks)


def _has_any(*handles: Sized) -> bool:
    return any(map(len, handles))


def is_beyond(index: Any, count: int) -> bool:
    """Return whether ``index`` is a partition number that a topic with ``count`` partitions may gain."""
    return (type(index) is int or isinstance(index, Integral)) and int(index) >= count


def partition_of(topic: TopicView, index: int) -> PartitionView:
    """Return a cached partition of a topic, or raise UnknownPartition if the index is out of range.

    The cache may be some seconds old. For an index from a user or from another process, call
    :meth:`ClusterClient.partition` instead.
    """
    try:
        if 0 <= index < len(topic.partitions):
            return topic.partitions[index]
    except TypeError:  # the index is not an integer
        pass
    raise UnknownPartition(
        f"topic {topic.name!r} has no partition {index!r}: it has {len(topic.partitions)}, numbered from 0"
    )
