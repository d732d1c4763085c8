"""Takes tasks from the leaders of a topic's partitions, and hands them to the threads that work on them.

Each of these has a :class:`Taker`, and gets its tasks in chunks: as many as it will begin within 10 ms, by
the time that its last ones have taken. Those for 50 ms are fetched at once. If one takes longer, those
behind it go back. So short tasks cost few requests, and no long task keeps others waiting here while another
process is idle.

As long as a leader says that there is more, one leader is asked at a time. Otherwise a request waits at each
of them. What comes beyond the need goes back at once. A worker that has tasks of a broker always has a
request there, which is its sign of life, and tells each new leader what it has.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol
from weakref import ref

from raftlog.client.cluster.cluster_client import LATE_ANSWER_S, ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.queue.marks import Marks
from raftlog.client.queue.open_tasks import LOOK_S
from raftlog.client.queue.reports import SAFE_S, Reports
from raftlog.client.queue.taker import CHUNK_MAX, Chunk, Taker
from raftlog.client.queue.task import Task
from raftlog.config import QueueConfig
from raftlog.errors import (
    Closed,
    CorruptBatch,
    NeedsUpgrade,
    NotLeader,
    RaftlogError,
    UnknownTopic,
    from_wire,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_queues import HeldTasks, TakenTasks, TakeTasksRequest, TakeTasksResponse
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from raftlog.record.runs import Runs
from raftlog.record.task_records import due_ms, priority_of

log = logging.getLogger("raftlog.client")

WAIT_MS: Final = 10_000
"""How long a broker waits for tasks before it says that there are none."""
_LATE_S: Final = 10.0
"""A connection is given up if an answer is later than this."""
_SIGN_S: Final = 0.5
"""A worker without a request at a broker sends one after this time, if it has tasks of it."""
_BREATH_S: Final = 0.001
"""A thread that gets tasks has to have the interpreter to begin them, so this worker asks for more a moment
later."""
_EMPTY_S: Final = 0.05
"""How long a leader counts as one that has no more, while others have."""
STUCK_S: Final = 0.1
"""Tasks wait no longer than twice this behind one that takes longer than those before it."""
_REFRESH_S: Final = 0.05
"""How often this process looks for partitions that it does not know yet."""
_SURPLUS_KEPT: Final = 10
"""So many times as many tasks as needed may stay here, while there are others for everybody."""
_UNSETTLED_WARN: Final = 10_000
_safe_until: Final = attrgetter("_safe_until")


class Returns(Protocol):
    """Takes tasks that this process does not begin."""

    def not_begun(self, task: Task, delay_ms: int) -> None:
        """Give a task back."""

    def records_removed(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """There are no records at these offsets any more, so these tasks are finished."""

    def worn_out(self, task: Task) -> None:
        """A task has had too many attempts. Whoever tried it did not live to say why."""

    def worker_lost(self, worker: str) -> None:
        """Another worker was lost, perhaps amid a transaction."""


class _Link:
    """What is asked of one broker."""

    __slots__ = (
        "connection",
        "empty_at",
        "has_more",
        "number",
        "partitions",
        "room",
        "timer",
        "told",
        "waits",
    )

    def __init__(self, connection: RpcConnection) -> None:
        self.connection = connection
        self.partitions: list[int] = []
        """Those that it leads."""
        self.has_more = True
        self.empty_at = 0.0
        self.number = 0
        """Of the newest request; 0: it is answered."""
        self.room = 0
        """What that request wants."""
        self.waits = False
        """Whether it waits for new tasks."""
        self.told: set[int] = set()
        """Partitions whose leader knows what this worker has."""
        self.timer: asyncio.TimerHandle | None = None


class Worker:
    """The tasks that one process has of a queue. Everything runs on the event loop, if nothing else is said.

    Args:
        cluster: the client.
        topic: whose records are the tasks.
        config: the queue's settings.
        returns: takes what this process does not begin.
        owner: of the tasks.
        call_soon: runs a callback on the loop, from any thread.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: TopicView,
        config: QueueConfig,
        *,
        returns: Returns,
        owner: object,
        call_soon: Callable[..., object],
    ) -> None:
        self.id: Final = cluster.runtime.random.randbytes(12).hex()
        self.held: dict[int, dict[int, tuple[int, int, ref[Task]]]] = {}
        """Partition -> offset -> (term of the record, how often the task has failed, task), for all that
        others must not get. Somebody else has to keep the task itself: if nobody does, it goes to others."""
        self.given_back: dict[tuple[int, int], object] = {}
        """(partition, offset) -> what is held of a task that was returned, until its leader has noted it. A
        new leader must not hear that this worker has it: nobody would ever tell it the contrary."""
        self.call_soon = call_soon
        self._has_rate = bool(config.rate_limit or config.key_rate_limit)
        self.chunk_max: Final = CHUNK_MAX if config.retries and not self._has_rate else 1
        """If this process dies, each task of a chunk will have had an attempt, begun or not. So it takes
        none ahead that has only one; nor if tasks have to begin when they are given out."""
        self.takes_results = False
        """Whether leaders take a result with the end of its task."""
        self.topic_id: Final = topic.topic_id
        self._cluster = cluster
        self._topic = topic
        self._config = config
        self._group = config.group
        self._limit_ms = 0 if config.time_limit is None else max(int(config.time_limit * 1000), 1)
        self.reports: Final = Reports(cluster, topic, config.group, self.id, self._limit_ms)
        self.marks: Final = Marks(cluster, topic, config.group, self.id, self._report, self._is_held)
        self._clock_s = cluster.runtime.clock_s
        self._doubtful: set[Task] = set()
        """Tasks for takers that wait, of which their leader is asked whether they are still this worker's."""
        self._looks: asyncio.TimerHandle | None = None
        """Looks whether takers may get tasks again that have too many open ones."""
        self._expects_priorities = config.order == "priority"
        self._returns = returns
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._ready: deque[Task] = deque()
        """Tasks that no taker has yet."""
        self._takers: dict[ref[Taker], None] = {}
        """All that have asked. No WeakSet: threads that drop theirs would change it while it is read."""
        self._waiting: dict[Taker, None] = {}
        self._links: dict[RpcConnection, _Link] = {}
        self._seeking: set[PartitionView] = set()
        self._suspects = 0
        """How many of the held tasks have failed before."""
        self._numbers = 0
        self._turn = 0
        self._failures = 0
        self._is_closed = False
        self._is_stopped = False
        self._is_full = False
        self._has_warned = False
        self._pause: asyncio.TimerHandle | None = None
        """After an error: until then nothing is asked."""
        self._watch: asyncio.TimerHandle | None = None
        """Looks for tasks that wait behind a long one."""
        self._asks_soon: asyncio.TimerHandle | None = None
        """Calls :meth:`update` after all takers have got tasks."""
        cluster.leaders_changed[self._leaders_changed] = None

    # -- takers ----------------------------------------------------------------------------------------------

    def ask(self, taker: Taker) -> None:
        """Give the taker tasks when there are some."""
        if taker.chunk.is_doubtful:
            self._keep(taker.chunk.take_back())
        if taker.chunk.at < len(taker.chunk.tasks) or taker.error is not None:
            taker.tell()  # it was interrupted when it asked before
            return
        if self._is_closed:
            taker.error = Closed("the queue is closed")
            taker.tell()
            return
        if self._is_stopped:
            taker.tell()
            return
        taker._worker = self  # it may come from that of a former topic
        taker.come_back(self._loop.time())
        if not taker.allowed and self._looks is None:
            self._looks = self._loop.call_later(LOOK_S, self._look_at_open_tasks)
        self._takers[ref(taker)] = None
        self._waiting[taker] = None
        self._hand_out()
        self.update()

    def _look_at_open_tasks(self) -> None:
        self._looks = None
        held_back = [taker for taker in self._waiting if not taker.allowed]
        for taker in held_back:
            taker.come_back(self._loop.time())
        if any(taker.allowed for taker in held_back):
            self._hand_out()
            self.update()
        if not all(taker.allowed for taker in held_back):
            self._looks = self._loop.call_later(LOOK_S, self._look_at_open_tasks)

    def stop_asking(self, taker: Taker) -> None:
        """The taker does not wait any more."""
        self._waiting.pop(taker, None)
        self.update()

    @property
    def is_outdated(self) -> bool:
        """Whether the topic was deleted."""
        return self._topic.partitions[0].deleted

    @property
    def is_awaited(self) -> bool:
        """Whether somebody waits for tasks."""
        return bool(self._waiting)

    def put_back(self, chunk: Chunk) -> None:
        """A taker is gone, and has not begun all of its tasks: others here get them."""
        if self._is_closed:
            return
        self._keep(chunk.take_back())
        self._hand_out()
        self._give_back_surplus()

    def hold(self, *, is_full: bool) -> None:
        """Take no tasks for now, because the results of others take too much memory until they are written;
        or go on."""
        if is_full != self._is_full:
            self._is_full = is_full
            for taker in filter(None, (each() for each in list(self._takers))) if is_full else ():
                self._keep(taker.chunk.take_back())
            self._hand_out()
            self._give_back_surplus()
            self.update()

    def stop(self) -> None:
        """Take no more tasks, and give back those that are not begun. Whoever waits is woken without any."""
        self._is_stopped = True
        for taker in filter(None, (each() for each in list(self._takers))):
            self._keep(taker.chunk.take_back())
        waiting, self._waiting = self._waiting, {}
        for taker in waiting:
            taker.tell()
        self._give_back_surplus()
        self.update()

    def _hand_out(self) -> None:
        if self._is_full:
            return
        ready = self._ready
        for taker in list(self._waiting):
            if not ready:
                return
            count = min(taker.at_once, -(-len(ready) // len(self._waiting)))
            tasks: list[Task] = []
            while ready and len(tasks) < count:
                task = ready.popleft()
                if not task.is_lost:
                    tasks.append(task)
            if tasks and min(map(_safe_until, tasks)) < self._clock_s():
                if self._doubtful:
                    ready.extendleft(reversed(tasks))
                    return
                self._keep([task for task in tasks if task._safe_until == math.inf])
                self._doubtful.update(task for task in tasks if task._safe_until < math.inf)
                self.reports.begin(tasks, self._confirmed)
            elif tasks:
                del self._waiting[taker]
                self._give(taker, tasks)
                if self._watch is None and (len(tasks) > 1 or ready):
                    self._watch = self._loop.call_later(STUCK_S, self._look_for_stuck)

    def _give(self, taker: Taker, tasks: list[Task]) -> None:
        """The first task is reported as begun. The taker marks each further one itself, if it can."""
        partitions = {task.partition for task in tasks if task._safe_until < math.inf}
        able = [self.marks.can_mark(each) for each in partitions] if taker.marks and len(tasks) > 1 else []
        if None in able:
            self._keep(tasks[1:])
            del tasks[1:]
        self._report(tasks[:1] if able and all(able) else tasks)
        taker.give(tasks, self.marks.begin if self.marks.is_used else None)

    def _report(self, tasks: list[Task]) -> None:
        self.reports.begin(tasks, self._reported)

    def _is_held(self, task: Task) -> bool:
        held = self.held.get(task.partition, {}).get(task.offset)
        return held is not None and held[2]() is task

    def _reported(self, tasks: list[Task], refused: Runs | None) -> None:
        if refused is None:  # whoever leads by now has to hear of all that is here
            for link in self._links.values():
                link.told.discard(tasks[0].partition)
            self.update()
        elif refused:
            lost = [
                task.offset for task in tasks if task.offset in refused and not (task.is_lost or task.is_over)
            ]
            self.lose(tasks[0].partition, Runs.of(lost))

    def _confirmed(self, tasks: list[Task], refused: Runs | None) -> None:
        """A leader has said which of these tasks are still this worker's."""
        self._doubtful.difference_update(tasks)
        if self._is_closed:
            return
        if refused is not None:
            self._reported(tasks, refused)
        else:
            for task in tasks:
                if not task.is_lost:
                    self._returns.not_begun(task, 0)
        self._keep(tasks)
        self._hand_out()
        self._give_back_surplus()
        self.update()

    def _look_for_stuck(self) -> None:
        """Others get what waits here behind a long task."""
        self._watch = None
        if self._is_closed:
            return
        waits = False
        for each in list(self._takers):
            taker = each()
            if taker is None or taker in self._waiting:
                continue
            if taker.is_stuck():
                self._keep(taker.chunk.take_back())
            waits |= taker.chunk.at < len(taker.chunk.tasks)
        self._hand_out()
        self._give_back_surplus()
        self.update()
        if self._watch is None and (waits or self._ready):
            self._watch = self._loop.call_later(STUCK_S, self._look_for_stuck)

    def _keep(self, tasks: list[Task]) -> None:
        """Others here may begin these first."""
        self._ready.extendleft(reversed([task for task in tasks if not task.is_lost and not task.is_over]))

    def _room(self) -> int:
        """How many more tasks this process wants. If one may have killed its last worker, it gets no company
        that is not needed at once."""
        if self._is_full or self._is_stopped:
            return -len(self._ready)
        wanted = sum(taker.wanted for taker in self._waiting)
        return max(wanted - len(self._doubtful), 0) + self._ahead() - len(self._ready)

    def _ahead(self) -> int:
        if self._suspects or self._is_full or self._is_stopped:
            return 0
        ahead = 0
        for each in list(self._takers):
            taker = each()
            if taker is None:
                del self._takers[each]
            elif taker not in self._waiting:
                ahead += taker.ahead
        return min(ahead, 2 * CHUNK_MAX)

    def _give_back_surplus(self) -> None:
        """What nobody will begin soon goes to other processes. While there is more for them anyway, that is
        worth it only if it takes long."""
        if not self._ready:
            return
        surplus = -self._room()
        is_wanted = not any(link.has_more for link in self._links.values())
        if surplus > self._ahead() * (1 if is_wanted else _SURPLUS_KEPT):
            for _ in range(surplus):
                self._returns.not_begun(self._ready.pop(), 0)

    # -- leaders ---------------------------------------------------------------------------------------------

    def _leaders_changed(self, views: Iterable[PartitionView]) -> None:
        if any(view.topic_id == self._topic.topic_id for view in views):
            if self.is_outdated:
                self.lose_all()
            self.update()

    def update(self) -> None:
        """Ask whom it makes sense to ask now."""
        if self._asks_soon is not None:
            self._asks_soon.cancel()
            self._asks_soon = None
        if self._is_closed or self._pause is not None:
            return
        self._find_links()
        room = self._room()
        ahead = self._ahead()
        wants = any(taker.allowed for taker in self._waiting) or room > ahead // 2
        now = self._loop.time()
        asked = self._choose(now) if wants and room > 0 else []
        for link in list(self._links.values()):
            untold = [each for each in link.partitions if self.held.get(each) and each not in link.told]
            if link in asked:
                if not link.number or not link.room or untold:
                    waits = not any(each.has_more for each in self._links.values())
                    self._send(link, min(room, 2 * CHUNK_MAX), WAIT_MS if waits else 0, untold)
            elif untold or (link.number and link.room and not wants and not ahead):
                # it has to know what is here, or need not look for more
                self._send(link, 0, WAIT_MS if self._has_tasks_of(link) else 0, untold)
            elif not link.number and link.timer is None and self._has_tasks_of(link):
                link.timer = self._loop.call_later(_SIGN_S, self._give_sign, link)

    def _find_links(self) -> None:
        for link in self._links.values():
            link.partitions = []
        for view in self._topic.partitions:
            if view.deleted:
                self.fail(UnknownTopic(f"topic {view.topic!r} was deleted"))
                return
            connection = self._cluster.route(view)
            if connection is None:
                if self._waiting or self.held.get(view.index):
                    self._seek(view)
                continue
            if connection not in self._links:
                self._links[connection] = _Link(connection)
            self._links[connection].partitions.append(view.index)
        for link in list(self._links.values()):
            link.told.intersection_update(link.partitions)
            if not link.partitions:
                self._drop(link)

    def _choose(self, now: float) -> list[_Link]:
        """One broker that may have more, each in its turn; all, if none has."""
        links = list(self._links.values())
        if not any(link.has_more for link in links):
            return links
        if any(link.number and link.room and not link.waits for link in links):
            return []  # one at a time
        able = [
            link
            for link in links
            if not (link.number and link.room) and (link.has_more or now - link.empty_at > _EMPTY_S)
        ]
        self._turn += 1
        return [able[self._turn % len(able)]] if able else []

    def _has_tasks_of(self, link: _Link) -> bool:
        return any(self.held.get(partition) for partition in link.partitions)

    def _seek(self, view: PartitionView) -> None:
        if view not in self._seeking:
            self._seeking.add(view)
            self._cluster.seek_leader(view).add_done_callback(partial(self._found, view))

    def _found(self, view: PartitionView, future: asyncio.Future[RpcConnection]) -> None:
        self._seeking.discard(view)
        error = None if future.cancelled() else future.exception()
        if isinstance(error, RaftlogError) and not self._is_closed:
            self.fail(error)
        else:
            self.update()

    def _drop(self, link: _Link) -> None:
        self._links.pop(link.connection, None)
        if link.timer is not None:
            link.timer.cancel()

    # -- requests --------------------------------------------------------------------------------------------

    def _give_sign(self, link: _Link) -> None:
        link.timer = None
        if not link.number and self._links.get(link.connection) is link and self._has_tasks_of(link):
            self._send(link, 0, WAIT_MS, [])

    def _send(self, link: _Link, room: int, wait_ms: int, untold: list[int]) -> None:
        if link.timer is not None:
            link.timer.cancel()
        self._numbers += 1
        link.number, link.room, link.waits = self._numbers, room, wait_ms > 0
        link.told.update(untold)
        request = TakeTasksRequest(
            self._topic.topic_id,
            self._group,
            self.id,
            room,
            8 << 20,
            wait_ms,
            self._limit_ms,
            [self._describe(each) for each in untold],
            self._config.order == "key",
            self._config.order == "priority",
            self._config.rate_limit or 0.0,
            self._config.key_rate_limit or 0.0,
            reports=True,
        )
        expected_s = wait_ms / 1000
        link.timer = self._loop.call_later(
            expected_s + LATE_ANSWER_S, self._is_late, link, self._loop.time() + expected_s + _LATE_S
        )
        link.connection.ask(request, (), partial(self._answered, link, self._numbers, self._clock_s()))
        for partition in untold:
            for task in filter(None, (find() for _, _, find in self.held[partition].values())):
                self.reports.progress(task)

    def _is_late(self, link: _Link, ends_at: float) -> None:
        """A broker should have answered by now. Others need not wait for it, and may lead its partitions."""
        if self._loop.time() >= ends_at:
            link.connection.close()
            return
        link.timer = self._loop.call_later(LATE_ANSWER_S, self._is_late, link, ends_at)
        link.waits = True
        self._cluster.refresh_soon([self._topic.name])
        self.update()

    def _describe(self, partition: int) -> HeldTasks:
        tasks = self.held[partition]
        by_attempt: dict[int, Runs] = {}
        for offset, held in tasks.items():
            if self.given_back.get((partition, offset)) is not held:
                by_attempt.setdefault(held[1] + 1, Runs()).add(offset, offset + 1)
        return HeldTasks(
            partition,
            [(attempt, offsets.packed()) for attempt, offsets in by_attempt.items()],
            tasks[max(tasks)][0],
        )

    def _answered(
        self,
        link: _Link,
        number: int,
        asked_at: float,
        response: TakeTasksResponse | None,
        payload: memoryview | None,
        error: RaftlogError | None,
    ) -> None:
        if link.number == number:
            link.number = 0
            if link.timer is not None:
                link.timer.cancel()
                link.timer = None
        if self._is_closed:
            return  # the goodbye gives back what came too late
        try:
            if error is not None:
                self._failed(link, error)
                return
            assert response is not None, "an answer or an error"
            assert payload is not None, "an answer or an error"
            if any(row.partition >= len(self._topic.partitions) for row in response.partitions):
                self._cluster.spawn(self._answered_by_new_partitions(link, asked_at, response, payload))
                return
            self._failures = 0
            for worker in response.gone:
                self._returns.worker_lost(worker)
            self.takes_results = response.takes_results
            is_new = response.waited_ms >= 0
            self._take_in(
                link, response, payload, asked_at + response.waited_ms / 1000 + SAFE_S if is_new else math.inf
            )
            if not is_new and (self._has_rate or self._config.order == "priority"):
                self.fail(
                    NeedsUpgrade(
                        f"broker {link.connection.peer.broker_id} knows no priorities and rate limits"
                    )
                )
            self._hand_out()
            self._give_back_surplus()
            if self._waiting:
                self.update()
            elif self._asks_soon is None:
                self._asks_soon = self._loop.call_later(_BREATH_S, self.update)
        except Exception as bug:  # a callback of the connection must not raise
            self.fail(RaftlogError(f"the queue cannot go on: {bug!r}"))
            log.exception("queue %s of topic %s", self._group, self._topic.name)

    async def _answered_by_new_partitions(
        self, link: _Link, asked_at: float, response: TakeTasksResponse, payload: memoryview
    ) -> None:
        """The topic has got more partitions, and their leader gives tasks out before this process knows."""
        count = 1 + max(row.partition for row in response.partitions)
        while len(self._topic.partitions) < count:
            if self._is_closed or self._topic.partitions[0].deleted:
                return
            self._cluster.refresh_soon([self._topic.name])
            await asyncio.sleep(_REFRESH_S)
        self._answered(link, -1, asked_at, response, payload, None)

    def _take_in(
        self, link: _Link, response: TakeTasksResponse, payload: memoryview, safe_until: float
    ) -> None:
        at = 0
        came = False
        for row in response.partitions:
            if row.error is not None:
                self._refused(
                    link, row.partition, from_wire(row.error.name, row.error.message, row.error.details)
                )
            if row.lost:
                self.lose(row.partition, Runs.unpack(row.lost))
            if row.tasks:
                came = True
                if self._topic.partitions[row.partition].leader != link.connection.peer.broker_id:
                    self._cluster.refresh_soon([self._topic.name])  # it takes the end of the task
                self._decode(row, payload[at : at + row.length], safe_until)
                link.told.add(row.partition)
            at += row.length
        if came or link.room:
            link.has_more = response.more
            if not response.more:
                link.empty_at = self._loop.time()

    def _decode(self, row: TakenTasks, frames: memoryview, safe_until: float) -> None:
        """Make tasks of the records that are this worker's."""
        mine, failed = Runs.unpack(row.tasks), dict(row.failed)
        found = self.held.setdefault(row.partition, {})
        now_ms = self._cluster.runtime.wall_ms()
        taken: list[int] = []
        term = -1
        for header, position in iter_frames(frames):
            if header.kind != FrameKind.BATCH:
                continue
            term = header.term
            batch = frames[position + FRAME_HEADER_BYTES : position + header.length]
            try:
                records = decode_batch(batch, self._topic.name, row.partition, check=False)
            except CorruptBatch as error:
                log.error("a batch of %s[%d] has no tasks: %s", self._topic.name, row.partition, error)
                continue
            if records and mine.end_of(records[0].offset) <= records[-1].offset:
                records = [record for record in records if record.offset in mine]
            taken += [record.offset for record in records]
            for record in records:
                offset, times = record.offset, failed.get(record.offset, 0)
                task = Task(
                    record.topic,
                    record.partition,
                    offset,
                    record.timestamp_ms,
                    record.key,
                    record.value,
                    record.headers,
                    times,
                    is_suspect=row.is_suspect,
                    _term=term,
                    _owner=self._owner,
                    _safe_until=safe_until,
                )
                if offset in found:  # a former attempt, whose end the leader has not confirmed yet
                    self.lose(row.partition, Runs.of((offset,)))
                found[offset] = term, times, ref(task)
                self._suspects += times > 0
                wait_ms = self._read_headers(task) - now_ms if record.headers else 0
                if wait_ms > 0:
                    self._returns.not_begun(task, wait_ms)
                elif times > self._config.retries:
                    self.reports.begin([task], self._reported)
                    self._returns.worn_out(task)
                else:
                    self._ready.append(task)
        if len(taken) < mine.size:
            self._returns.records_removed(row.partition, mine.without(Runs.of(taken)), term)
        if len(found) > _UNSETTLED_WARN and not self._has_warned:
            self._has_warned = True
            log.warning(
                "%d tasks of %s are neither done nor given back: put the work into `with task:`",
                len(found),
                self._topic.name,
            )

    def _read_headers(self, task: Task) -> int:
        """Returns when the task is due. Its leader has waited for that by a clock of its own."""
        if not self._expects_priorities and priority_of(task.headers):
            self._expects_priorities = True
            log.warning('tasks of %s have priorities, which count only with order="priority"', task.topic)
        return due_ms(task.headers)

    def lose(self, partition: int, tasks: Runs) -> None:
        """These are not this worker's any more."""
        for _, _, find in self.forget(partition, tasks):
            task = find()
            if task is not None:
                task.is_lost = True

    def lose_all(self) -> None:
        """No task is this worker's any more."""
        for partition, tasks in self.held.items():
            self.lose(partition, Runs.of(tasks))

    def forget(self, partition: int, tasks: Runs) -> list[tuple[int, int, ref[Task]]]:
        """This worker does not have these tasks any more. Returns those that it had."""
        held = self.held.get(partition, {})
        if tasks.size <= len(held):
            found = [held.pop(offset) for offset in tasks.offsets() if offset in held]
        else:
            found = [held.pop(offset) for offset in [each for each in held if each in tasks]]
        self._suspects -= sum(failed > 0 for _, failed, _ in found)
        if self.marks.is_used and not held and not any(self.held.values()):
            self.marks.rest()
        return found

    def _refused(self, link: _Link, partition: int, error: RaftlogError) -> None:
        """Another broker leads a partition, or the tasks of it cannot be read now."""
        link.told.discard(partition)
        if isinstance(error, NotLeader):
            view = self._topic.partitions[partition]
            self._cluster.note_refusal(view, link.connection, error)
            self._cluster.refresh_soon([self._topic.name])
        elif error.retriable:
            self._rest()
        else:
            self.fail(error)

    def _failed(self, link: _Link, error: RaftlogError) -> None:
        if link.connection.closed:
            self._drop(link)
        else:
            link.told.clear()
        if error.retriable:
            self._rest()
        else:
            self.fail(error)

    def _rest(self) -> None:
        """Ask again a moment later."""
        self._failures += 1
        if self._pause is None:
            delay = BACKOFF.delay(self._failures, self._cluster.runtime.random)
            self._pause = self._loop.call_later(delay, self._go_on)

    def _go_on(self) -> None:
        self._pause = None
        self.update()

    # -- the end ---------------------------------------------------------------------------------------------

    def fail(self, error: RaftlogError) -> None:
        """There will be no more tasks: tell those who wait. Whoever asks again tries again. If the topic was
        deleted they are only woken, and find out themselves whether another one has its name."""
        waiting, self._waiting = self._waiting, {}
        for taker in waiting:
            taker.error = None if self.is_outdated else error
            taker.tell()

    async def close(self) -> None:
        """Give back what is not begun, and say goodbye to all brokers."""
        if self._is_closed:
            return
        self._is_closed = True
        self._cluster.leaders_changed.pop(self._leaders_changed, None)
        self.reports.close()
        self.marks.close()
        for timer in (self._pause, self._watch, self._asks_soon, self._looks):
            if timer is not None:
                timer.cancel()
        self.fail(Closed("the queue is closed"))
        goodbyes: list[asyncio.Future[Any]] = []
        for link in list(self._links.values()):
            self._drop(link)
            if not link.connection.closed:
                request = TakeTasksRequest(self._topic.topic_id, self._group, self.id, -1, 0, 0)
                goodbyes.append(link.connection.request(request))
        if goodbyes:
            done, late = await asyncio.wait(goodbyes, timeout=2.0)
            for each in late:
                each.cancel()
            for each in done:
                each.exception()  # then the brokers notice by themselves
        self.lose_all()
