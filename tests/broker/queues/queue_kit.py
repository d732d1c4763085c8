"""Helpers for queue tests: simulated workers that send individual requests to a broker."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any

from raftlog.errors import RaftlogError
from raftlog.model.runs import Runs
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_queues import (
    NO_WORKER,
    DescribeQueuesRequest,
    DescribeQueuesResponse,
    HeldTasks,
    QueueRow,
    SettledTasks,
    SettleTasksRequest,
    SettleTasksResponse,
    TakeTasksRequest,
    TakeTasksResponse,
)
from raftlog.record.codec import encode_batch
from raftlog.record.control import Marker
from raftlog.util.wire_errors import from_wire
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World, batch, values_of

GROUP = "workers"


def runs(*offsets: int) -> tuple[int, ...]:
    return Runs.of(offsets).packed()


def offsets(packed: Iterable[int]) -> list[int]:
    return list(Runs.unpack(tuple(packed)).offsets())


class Tasks:
    """The contents of one response to a request for tasks.

    ``taken`` has the offsets of the delivered tasks, and ``lost`` those that the worker no longer holds.
    ``values`` has the values of all returned records, and ``errors`` the names of the partitions' errors.
    """

    def __init__(self, answer: TakeTasksResponse, payload: Any) -> None:
        self.taken = [each for row in answer.partitions for each in offsets(row.tasks)]
        self.lost = [each for row in answer.partitions for each in offsets(row.lost)]
        self.failed = {offset: count for row in answer.partitions for offset, count in row.failed}
        self.errors = [row.error.name for row in answer.partitions if row.error is not None]
        self.values = values_of(payload)
        self.more = answer.more


class Worker:
    """A worker with the id ``name``, which has its own connection to the broker ``broker_id``."""

    def __init__(self, world: World, broker_id: int, name: str, **options: Any) -> None:
        self.world = world
        self.name = name
        self.connection: RpcConnection = world.dial(broker_id)
        self._options = options

    def ask(self, room: int = 1, wait_ms: int = 0, held: Sequence[HeldTasks] = (), **options: Any) -> Any:
        """Request tasks without waiting. Pass the result to ``answer`` to get the response."""
        request = TakeTasksRequest(
            self.world.topic_id,
            GROUP,
            self.name,
            room,
            1 << 20,
            wait_ms,
            held=held,
            **{**self._options, **options},
        )
        return self.world.ask(self.connection, request)

    def answer(self, asked: asyncio.Task[Any]) -> Tasks:
        return Tasks(*self.world.answer(asked))

    def take(self, room: int = 1, wait_ms: int = 1_000, **options: Any) -> Tasks:
        """Request tasks, and wait for the response."""
        return self.answer(self.ask(room, wait_ms, **options))

    def settle(self, *done: int, returned: Sequence[tuple[int, int, int]] = (), **options: Any) -> list[int]:
        """Finish the tasks in ``done`` and release those in ``returned``. Return the offsets that were
        rejected.
        """
        row = SettledTasks(0, runs(*done), returned)
        request = SettleTasksRequest(self.world.topic_id, GROUP, self.name, [row], **options)
        answer: SettleTasksResponse = self.world.call(self.connection, request)[0]
        error = answer.partitions[0].error
        if error is not None:
            raise from_wire(error.name, error.message, error.details)
        return offsets(answer.partitions[0].refused)


def describe(world: World, broker_id: int, *tasks: int) -> tuple[QueueRow, dict[int, str]]:
    """Return the description of the queue in partition 0, and the states of the given tasks."""
    request = DescribeQueuesRequest([world.topic_id], [GROUP], [(0, each) for each in tasks])
    answer: DescribeQueuesResponse = world.call(world.dial(broker_id), request)[0]
    return answer.queues[0], {row.offset: row.state for row in answer.tasks}


def cancel(world: World, broker_id: int, *tasks: int) -> None:
    """Finish tasks, regardless of which worker holds them."""
    assert Worker(world, broker_id, NO_WORKER).settle(*tasks) == []


def put(world: World, broker_id: int, count: int, *, size: int = 1) -> None:
    """Write tasks, ``size`` of them in each batch."""
    connection = world.dial(broker_id)
    for number in range(0, count, size):
        world.written(connection, batch(*(b"%d" % each for each in range(number, number + size))))


def end_transaction(world: World, broker_id: int, producer_id: int, epoch: int, *, commit: bool) -> None:
    """Write the marker of a transaction."""

    async def end() -> None:
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done(_: object, error: RaftlogError | None) -> None:
            assert error is None, error
            written.set_result(None)

        world.replica(broker_id).write_marker(Marker(producer_id, epoch, 1, commit), done)
        await written

    world.cluster.run(end(), node=broker_name(broker_id))


def keyed(*keys: bytes | None) -> bytes:
    """Return a batch of records with these keys."""
    return encode_batch([b"v"] * len(keys), keys, 1_000)


def refusal(call: Any) -> type[RaftlogError]:
    """Return the type of the error that ``call`` raises."""
    try:
        call()
    except RaftlogError as error:
        return type(error)
    raise AssertionError("the call should have raised a RaftlogError")
