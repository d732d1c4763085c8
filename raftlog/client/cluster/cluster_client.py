"""The client of a cluster: its metadata, its connections, and requests to partitions' leaders.

One loop finds the leaders of all partitions that need one (:meth:`ClusterClient._seek`). It asks all brokers
that host such partitions at once, and merges their answers by the rules of ``metadata_cache``. A partition is
done when there is an open connection to its leader. So when a broker dies, the leaders of its hundreds of
partitions are found together.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol, TypeVar

import msgspec

from raftlog.client.cluster.arguments import check_request
from raftlog.client.cluster.connections import Bootstrap, Connections
from raftlog.client.cluster.dependents import Dependents
from raftlog.client.cluster.full_disk import FullDisk
from raftlog.client.cluster.leaderless import Leaderless
from raftlog.client.cluster.metadata_cache import NO_LEADER, MetadataCache, PartitionView, TopicView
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
    from_wire,
)
from raftlog.names import validate_topic_name
from raftlog.net.connection import RpcConnection
from raftlog.net.network import Runtime
from raftlog.net.rpc import MetadataRequest, MetadataResponse, PartitionRow, Request, TopicRow
from raftlog.record.frame import Buffer

__all__ = ["Bootstrap", "ClusterClient"]

R = TypeVar("R", bound=msgspec.Struct)

REQUEST_TIMEOUT_S: Final = 10.0
ASK_S: Final = 0.25
"""How long one round of requests for leaders waits for answers."""
_ASK_ALL_MAX: Final = 8
"""If more brokers host partitions without a known leader, only some are asked at a time."""
UNKNOWN_TOPIC_GRACE_S: Final = 0.3
"""How long the client asks again for an unknown topic, which may have been created a moment ago through
another broker."""
METADATA_AGE_S: Final = 10.0
"""Metadata is refreshed at this interval even if nothing fails."""
LATE_ANSWER_S: Final = 0.5
"""If a leader has not answered after this time, the client asks who leads now
(:meth:`ClusterClient.refresh_soon`)."""
WATCH_S: Final = 0.25
"""How often callers check for late answers."""

_ANSWER_S: Final = 1.0
"""Longer than this no answer is waited for before the next refresh: that broker may be gone."""
_REFRESH_FROM: Final = 3
"""How many brokers are asked for outdated metadata at the same time."""
LEAVE_S: Final = 30.0
"""How long ``close`` waits for producers that the user has not closed, and as long for other handles."""

LeadersChanged = Callable[[list[PartitionView]], None]


class Delivering(Protocol):
    """A producer that may have undelivered records."""

    async def leave(self, timeout: float | None = None) -> None:
        """Deliver them and close; drop what is left after ``timeout`` seconds."""


class ClusterClient:
    """Metadata cache, connections and leader discovery, on one event loop.

    Args:
        runtime: network, Random and wall clock.
        bootstrap: the cluster's id and secret, and the first addresses.
        client_id: the name of this client in the brokers' logs and in ``ClusterInUse``.
        refresh: returns a new bootstrap; called when no known address answers.
        identities: the pool of producer ids; default: one for this client alone.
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
        self.client_id = client_id
        self.identities = identities or ProducerIdPool()
        self.cache = MetadataCache()
        self.connections = Connections(runtime, bootstrap, client_id, refresh, self._wake_seek, role)
        self.metadata_view = PartitionView("metadata", b"", 0, PartitionRow(replicas=[]))
        """The metadata group, treated as a partition, because its leader is found in the same way."""
        self.commit_orders: Final = itertools.count(1)
        """Numbers for offset commits; see ``OffsetCommitRequest.order``."""
        self.fetch_sessions: Final = itertools.count(1)
        """Numbers for the fetch sessions of all consumers, which share connections."""
        self.leaders_changed: dict[LeadersChanged, None] = {}
        """Called with the partitions that have another leader, those that known topics have got, and those of
        deleted topics. No set, whose order would differ from run to run."""
        self.producers: dict[Delivering, None] = {}
        """The producers that are not closed."""
        self.dependents: Final = Dependents()
        self.metadata_age_s = METADATA_AGE_S
        self.last_error: RaftlogError | None = None
        """The last error because of which no broker could be reached."""
        self.suggestions: Suggestions | None = None
        """Set for the clients of users' programs, where a person reads the errors."""
        self.full_disk: Final = FullDisk(runtime.wall_ms)
        self.leaderless = Leaderless(bootstrap.name)
        self._unanswered: set[int] = set()
        """Brokers of a large cluster that were asked for leaders."""
        self._seekers: dict[PartitionView, list[asyncio.Future[RpcConnection]]] = {}
        self._seek_wakeup = asyncio.Event()
        self._seek_afresh = False
        self._seek_task: asyncio.Task[None] | None = None
        self._outdated: set[str] = set()
        self._seen: dict[int, tuple[RpcConnection, list[str], int]] = {}
        """Broker id -> (connection, topics, state) of its last answer to a refresh."""
        self._refreshes = False
        self._age_timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closed = False
        self.ending: object = None
        """An object that closes this client at the end of its event loop, if nobody does it before."""

    # -- metadata --------------------------------------------------------------------------------------------

    async def topic(self, name: str, *, timeout: float) -> TopicView:
        """Return a topic from the cache, or ask brokers for it.

        Args:
            timeout: seconds.

        Raises:
            InvalidTopic: there can be no such topic.
            UnknownTopic: there is no such topic, according to up-to-date answers over UNKNOWN_TOPIC_GRACE_S.
            PermissionDenied: the user may not know whether there is one.
            ConnectionLost, RequestTimeout: no broker answers in time.
        """
        known = self.cache.topics.get(name)
        if known is not None:
            return known
        validate_topic_name(name)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        doubted_until = 0.0

        async def look() -> TopicView:
            nonlocal doubted_until
            connection = await self.connections.any(deadline=deadline)
            answer = await (self._ask_all if doubted_until else self._ask_one)(connection, [name], timeout)
            found = self.cache.topics.get(name)
            if found is not None:
                return found
            raise_refusal(answer, name)
            doubted_until = doubted_until or loop.time() + UNKNOWN_TOPIC_GRACE_S
            if answer.version < self.cache.version:
                raise Busy(f"all brokers that answer have outdated metadata (version {answer.version})")
            if answer.metadata_leader < 0:
                raise Busy(f"cannot find out now whether topic {name!r} exists: the metadata has no leader")
            raise UnknownTopic(f"there is no topic {name!r}")

        def worth_it(error: BaseException) -> bool:
            return is_retriable(error) or (isinstance(error, UnknownTopic) and loop.time() < doubted_until)

        async with self.suggesting_topic(name):
            return await retry(look, random=self.runtime.random, deadline=deadline, retriable=worth_it)

    def suggesting_topic(self, name: str) -> contextlib.AsyncExitStack:
        """If the block finds no topic of this name, let its error name the one that may have been meant. This
        is no asynchronous generator: none may begin while a loop ends, and delivers what is left."""

        async def suggest(_kind: object, error: BaseException | None, _trace: object) -> None:
            if isinstance(error, UnknownTopic) and self.suggestions is not None:
                known = [each.name for each in self.cache.topics.values() if not each.internal]
                if remark := await self.suggestions.for_topic(name, known, self._list_topics):
                    raise UnknownTopic(error.message + remark, **error.details) from None

        stack = contextlib.AsyncExitStack()
        stack.push_async_exit(suggest)
        return stack

    async def _list_topics(self) -> list[str]:
        """The cache does not learn of them: it would refresh them all from then on."""
        connection = await self.connections.any()
        answer, _ = await connection.call(MetadataRequest(None, 0, True), (), timeout=REQUEST_TIMEOUT_S)
        return [row.name for row in answer.topics if not row.internal]

    async def same_topic(self, name: str, topic_id: bytes, *, timeout: float) -> TopicView:
        """Return the topic from which offsets were taken. They mean nothing in the next one of its name.

        Raises:
            UnknownTopic: it was deleted.
            And as :meth:`topic`.
        """
        view = await self.topic(name, timeout=timeout)
        if view.topic_id != topic_id:  # another client may have found it, and know more
            await self.metadata([name], timeout=timeout)
            view = await self.topic(name, timeout=timeout)
        if view.topic_id != topic_id:
            raise UnknownTopic(f"topic {name!r} was deleted and created again since it was read")
        return view

    async def partition(self, topic: str, index: int, *, timeout: float) -> PartitionView:
        """Return one partition of a topic.

        Raises:
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        view = await self.topic(topic, timeout=timeout)
        return partition_of(view, index)

    async def metadata(self, topics: list[str] | None = None, *, timeout: float) -> MetadataResponse:
        """Ask any broker for metadata. Answers that are older than the cache are not accepted, because a
        broker that has just been started may be behind.

        Args:
            topics: names; None asks for all topics.
            timeout: seconds.

        Raises:
            Busy, ConnectionLost, RequestTimeout: no broker has answered with up-to-date metadata in time.
        """
        deadline = asyncio.get_running_loop().time() + timeout

        async def look() -> MetadataResponse:
            answer = await self._ask_one(await self.connections.any(deadline=deadline), topics, timeout)
            if answer.version < self.cache.version:
                raise Busy(f"the broker has outdated metadata (version {answer.version})")
            return answer

        return await retry(look, random=self.runtime.random, deadline=deadline)

    async def _ask_all(
        self, first: RpcConnection, topics: list[str] | None, timeout: float
    ) -> MetadataResponse:
        """Ask the first broker, then all others that are connected; return the newest answer within ASK_S."""
        answers = [await self._ask_one(first, topics, timeout)]
        for broker in self.connections.links:
            self.connections.dial(broker)

        async def ask(connection: RpcConnection) -> None:
            with contextlib.suppress(RaftlogError):  # other brokers are asked too
                answers.append(await self._ask_one(connection, topics, REQUEST_TIMEOUT_S))

        await asyncio.wait(
            [self.spawn(ask(connection)) for connection in self.connections.open_ones()], timeout=ASK_S
        )
        return max(answers, key=attrgetter("version"))

    async def _ask_one(
        self,
        connection: RpcConnection,
        topics: list[str] | None,
        timeout: float,
        seen: int = 0,
        *,
        briefly: bool = False,
    ) -> MetadataResponse:
        response, _ = await self.call(connection, MetadataRequest(topics, seen, briefly), timeout=timeout)
        self._learn(response)
        return response

    def _learn(self, response: MetadataResponse) -> None:
        self.connections.learn(response.brokers)
        self.metadata_view.replicas = sorted(self.connections.links)
        changed = self.cache.merge(response)
        if self.metadata_view.learn(response.metadata_leader, response.metadata_term):
            changed.append(self.metadata_view)
        self._tell(changed)
        for view in [each for each in self._seekers if each.topic in response.refused]:
            refusal = response.refused[view.topic]
            for future in self._seekers.pop(view):
                if not future.done():
                    future.set_exception(from_wire(refusal.name, refusal.message, refusal.details))
        if self._age_timer is None and not self._closed:
            self._set_age_timer()

    def _tell(self, changed: list[PartitionView]) -> None:
        if changed:
            for tell in list(self.leaders_changed):
                tell(changed)

    def topic_created(self, row: TopicRow, version: int) -> TopicView:
        """Take note of a topic as the metadata group's leader has described it, and return it.

        Raises:
            UnknownTopic: it was deleted since.
        """
        self._tell(self.cache.learn(row, version))
        self._settle()
        found = self.cache.topics.get(row.name)
        if found is None:
            raise UnknownTopic(f"topic {row.name!r} was deleted at once")
        return found

    def topic_deleted(self, name: str, version: int) -> None:
        """Take note that there is no such topic, according to the metadata group's leader."""
        self._tell(self.cache.forget([name], version))
        self._settle()

    def _set_age_timer(self) -> None:
        delay = self.metadata_age_s * self.runtime.random.uniform(0.9, 1.1)
        self._age_timer = asyncio.get_running_loop().call_later(delay, self._metadata_aged)

    def _metadata_aged(self) -> None:
        """Refresh the metadata, because leaders and addresses change even if no request fails."""
        self._set_age_timer()
        self.refresh_soon(self.cache.topics)

    def refresh_soon(self, topics: Iterable[str]) -> None:
        """Refresh the metadata of these topics in the background, from a few random brokers."""
        self._outdated.update(topics)
        if not self._refreshes:
            self._refreshes = True
            self.spawn(self._refresh())

    async def _refresh(self) -> None:
        """Send one request for all outdated topics, and the next one a while later. Hundreds of consumers may
        miss the answers of busy leaders at the same time, and a request for each of them would keep the
        brokers busy."""
        loop = asyncio.get_running_loop()
        try:
            while self._outdated:
                names, self._outdated = sorted(self._outdated), set()
                # One broker may never answer, or not know that another one leads now.
                connections = self.connections.open_ones()
                begin = loop.time()
                asked = [
                    self.spawn(self._ask_for_news(connection, names))
                    for connection in self.runtime.random.sample(
                        connections, min(len(connections), _REFRESH_FROM)
                    )
                ]
                if not connections:
                    asked.append(self.spawn(self._connect_and_ask(names)))
                await asyncio.sleep(WATCH_S)
                # Thousands of partitions take a busy broker a while: then ask less often.
                await asyncio.wait(asked, timeout=_ANSWER_S, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.sleep(loop.time() - begin - WATCH_S)
        finally:
            self._refreshes = False

    async def _ask_for_news(self, connection: RpcConnection, topics: list[str]) -> None:
        """Ask a broker what has changed since it was last asked for the same topics."""
        broker_id = connection.peer.broker_id
        before = self._seen.get(broker_id)
        seen = before[2] if before is not None and before[:2] == (connection, topics) else 0
        with contextlib.suppress(RaftlogError):  # other brokers are asked too
            answer = await self._ask_one(connection, topics, REQUEST_TIMEOUT_S, seen)
            self._seen[broker_id] = connection, topics, answer.state
            self._settle()

    async def _connect_and_ask(self, topics: list[str]) -> None:
        with contextlib.suppress(RaftlogError):
            await self._ask_quietly(await self.connections.any(), topics)

    # -- calls -----------------------------------------------------------------------------------------------

    async def call(
        self,
        connection: RpcConnection,
        request: Request[R],
        payload: Sequence[Buffer] = (),
        *,
        timeout: float,
    ) -> tuple[R, memoryview]:
        """Send a request on a connection and wait for the response. If there is none, the connection is
        closed, because TCP may need minutes to notice that it is dead."""
        try:
            return await connection.call(request, payload, timeout=min(timeout, REQUEST_TIMEOUT_S))
        except RequestTimeout:
            connection.close()
            raise
        except StorageFull as error:
            self.full_disk.note(error)
            raise

    async def call_any(self, request: Request[R], *, timeout: float) -> R:
        """Send a request to any broker, and retry until ``timeout`` seconds are over. A broker that fails,
        which may be cut off from the others, is asked again only after all others.

        Raises:
            ConfigError: no broker could read the request.
            RaftlogError: the error of the last attempt.
        """
        check_request(request)
        deadline = asyncio.get_running_loop().time() + timeout
        failed: set[int] = set()

        async def attempt() -> R:
            connection = await self.connections.any(failed, deadline=deadline)
            try:
                return (await self.call(connection, request, timeout=timeout))[0]
            except RaftlogError:
                failed.add(connection.peer.broker_id)
                if failed >= self.connections.links.keys():
                    failed.clear()
                raise

        return await retry(attempt, random=self.runtime.random, deadline=deadline)

    async def call_leader(
        self,
        view: PartitionView,
        request: Request[R],
        payload: Sequence[Buffer] = (),
        *,
        timeout: float,
        retriable: Callable[[BaseException], bool] = is_retriable,
    ) -> tuple[R, memoryview]:
        """Send a request to the leader of a partition. Find the leader, and retry, until ``timeout`` seconds
        are over.

        Raises:
            ConfigError: no broker could read the request.
            RaftlogError: the error of the last attempt.
        """
        check_request(request)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout

        async def attempt() -> tuple[R, memoryview]:
            left = max(deadline - loop.time(), 0.001)
            try:
                async with asyncio.timeout(left):
                    connection = await self.seek_leader(view)
            except TimeoutError as error:
                raise self.no_leader(view, timeout) from error
            try:
                return await self.call(connection, request, payload, timeout=left)
            except (NotLeader, UnknownReplica) as error:
                self.note_refusal(view, connection, error)
                raise

        return await retry(attempt, random=self.runtime.random, deadline=deadline, retriable=retriable)

    # -- who leads -------------------------------------------------------------------------------------------

    def route(self, view: PartitionView) -> RpcConnection | None:
        """Return the open connection to the partition's leader; None if there is none, or no known leader."""
        link = self.connections.links.get(view.leader)
        return None if link is None else link.open()

    def note_refusal(self, view: PartitionView, connection: RpcConnection, error: RaftlogError) -> None:
        """Note that a broker does not lead the partition, and which broker it says does."""
        hint, term = error.details.get("leader"), error.details.get("term")
        known_term = view.term if term is None else int(term)
        view.deny(connection.peer.broker_id, known_term)
        if hint is not None and hint != connection.peer.broker_id:
            view.learn(int(hint), known_term)

    def seek_leader(self, view: PartitionView) -> asyncio.Future[RpcConnection]:
        """Return a future of a connection to the partition's leader. It fails only if the topic is deleted,
        the user may not see it, or this client is closed."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[RpcConnection] = loop.create_future()
        if self._closed:
            future.set_exception(Closed("this client is closed"))
            return future
        connection = None if view.deleted else self.route(view)
        if connection is not None:
            future.set_result(connection)
            return future
        self._seekers.setdefault(view, []).append(future)
        future.add_done_callback(partial(self._seeker_done, view))
        self._seek_afresh = True
        self._seek_wakeup.set()
        if self._seek_task is None:
            self._seek_task = self.spawn(self._seek())
            self._seek_task.add_done_callback(self._seek_ended)
        return future

    def _seeker_done(self, view: PartitionView, future: asyncio.Future[RpcConnection]) -> None:
        """Forget somebody who does not wait any more."""
        futures = self._seekers.get(view, [])
        if future.cancelled() and future in futures:
            futures.remove(future)
            if not futures:
                del self._seekers[view]

    def no_leader(self, view: PartitionView, seconds: float) -> RequestTimeout:
        """The error for a partition whose leader was not found in time."""
        nobody = self.last_error is not None and not self.connections.open_ones()
        why = str(self.last_error) if nobody else self.leaderless.why(view)
        reason = f": {why}" if why else ""
        return RequestTimeout(
            f"no leader of {view} was found within {seconds:g} s{reason}", indeterminate=False
        )

    async def _seek(self) -> None:
        attempt = 0
        while True:
            self._seek_wakeup.clear()
            self._settle()
            if not self._seekers:
                return
            attempt = 1 if self._seek_afresh else attempt + 1
            self._seek_afresh = False
            await self._ask_hosts()
            self._settle()
            await self.leaderless.look(self._seekers, self.connections.open_ones())
            if self._seekers and not self._seek_afresh:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(BACKOFF.delay(attempt, self.runtime.random)):
                        await self._seek_wakeup.wait()

    def _seek_ended(self, task: asyncio.Task[None]) -> None:
        self._seek_task = None
        is_cut_off = task.cancelled() and not self._closed  # the event loop ends, and producers still deliver
        if self._seekers and (is_cut_off or (not task.cancelled() and task.exception() is None)):
            # Or somebody began to wait after the task had found nobody, and before this callback.
            self._seek_task = self.spawn(self._seek())
            self._seek_task.add_done_callback(self._seek_ended)
            return
        error = Closed("this client is closed") if task.cancelled() else task.exception()
        seekers, self._seekers = self._seekers, {}
        for futures in seekers.values():
            for future in futures:
                if not future.done():
                    future.set_exception(error or Closed("this client is closed"))

    def _wake_seek(self) -> None:
        """Check all waiting partitions again, because a connection was opened or closed."""
        self._settle()

    def _settle(self) -> None:
        """Resolve the futures of partitions with a connected leader, and connect to the known leaders of
        others."""
        for view in list(self._seekers):
            connection = self.route(view)
            if connection is None and not view.deleted:
                if view.leader != NO_LEADER and not self._closed:
                    self.connections.dial(view.leader)
                continue
            for future in self._seekers.pop(view):
                if future.done():
                    continue
                if view.deleted or connection is None:
                    future.set_exception(UnknownTopic(f"topic {view.topic!r} was deleted"))
                else:
                    future.set_result(connection)

    async def _ask_hosts(self) -> None:
        """Ask brokers that host a partition without a known leader, and wait for their answers for ASK_S."""
        topics = sorted({view.topic for view in self._seekers if view is not self.metadata_view})
        hosts = {broker for view in self._seekers for broker in view.replicas}
        for broker in hosts:
            self.connections.dial(broker)
        asked = [connection for broker in hosts if (connection := self.connections.open(broker)) is not None]
        if len(asked) > _ASK_ALL_MAX:
            await self._ask_some({each.peer.broker_id: each for each in asked}, topics)
            return
        if not asked:
            try:
                async with asyncio.timeout(ASK_S):
                    asked = [await self.connections.any()]
            except RaftlogError as error:
                self.last_error = error  # the next round tries again
                return
            except TimeoutError:
                return
        waiting = [self.spawn(self._ask_quietly(connection, topics)) for connection in asked]
        await asyncio.wait(waiting, timeout=ASK_S)

    async def _ask_some(self, hosts: dict[int, RpcConnection], topics: list[str]) -> None:
        """Each answer has all partitions. So in a large cluster ask one host of each partition, by chance
        another one in each round, and none that has yet to answer."""
        chosen: dict[int, asyncio.Task[None]] = {}
        for view in self._seekers:
            free = [each for each in view.replicas if each in hosts and each not in self._unanswered]
            if free and chosen.keys().isdisjoint(view.replicas):
                broker_id = self.runtime.random.choice(free)
                self._unanswered.add(broker_id)
                chosen[broker_id] = self.spawn(
                    self._ask_quietly(hosts[broker_id], topics, briefly=bool(chosen))
                )
                chosen[broker_id].add_done_callback(partial(self._answered, broker_id))
        if chosen:
            await asyncio.wait(chosen.values(), timeout=ASK_S)

    def _answered(self, broker_id: int, _task: asyncio.Task[None]) -> None:
        self._unanswered.discard(broker_id)

    async def _ask_quietly(
        self, connection: RpcConnection, topics: list[str], *, briefly: bool = False
    ) -> None:
        with contextlib.suppress(RaftlogError):  # other brokers are asked too, and the next round asks again
            await self._ask_one(connection, topics, REQUEST_TIMEOUT_S, briefly=briefly)
            self._settle()

    # -- background tasks, and the end -----------------------------------------------------------------------

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background, until this client is closed."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def keep_running(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a coroutine in the background on which deliveries depend. The end of an event loop cancels all
        of its tasks before producers have delivered their last records, so a cancelled coroutine is started
        again."""
        self.if_cut_off(self.spawn(work()), lambda: self.keep_running(work))

    def if_cut_off(self, task: asyncio.Task[None], again: Callable[[], object]) -> None:
        """Call ``again`` if the task is cancelled before this client is closed; see :meth:`keep_running`."""
        task.add_done_callback(lambda _: again() if task.cancelled() and not self._closed else None)

    async def close(self) -> None:
        """Close what depends on this, deliver the records of producers that are not closed, then close the
        connections. Whatever waits for a leader fails with Closed."""
        await self.dependents.close_all(LEAVE_S)
        if self.producers:
            await asyncio.gather(*(producer.leave(LEAVE_S) for producer in list(self.producers)))
        self._closed = True
        if self._age_timer is not None:
            self._age_timer.cancel()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await self.connections.close()
        if tasks:
            await asyncio.wait(tasks)


def raise_refusal(answer: MetadataResponse, topic: str) -> None:
    """If the brokers may not tell this user about a topic, raise the reason."""
    refusal = answer.refused.get(topic)
    if refusal is not None:
        raise from_wire(refusal.name, refusal.message, refusal.details)


def partition_of(topic: TopicView, index: int) -> PartitionView:
    """Return a partition of a topic; UnknownPartition if there is none of that number."""
    try:
        if 0 <= index < len(topic.partitions):
            return topic.partitions[index]
    except TypeError:  # the index is not an integer
        pass
    raise UnknownPartition(
        f"topic {topic.name!r} has no partition {index!r}: it has {len(topic.partitions)}, numbered from 0"
    )
