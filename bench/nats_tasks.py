"""A task queue on NATS JetStream for ``queues.py``: a work queue and a bucket for results.

Both have three replicas on file storage, and the servers sync before they acknowledge. A task stays in its
stream until a worker acknowledges it, which the worker does after it has stored the result.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from contenders.base import REPLICAS, Unavailable, running
from contenders.on_nats import NatsServers, connected, run

TASKS: Final = "tasks"
"""The stream, and its subject."""
RESULTS: Final = "results"
"""The bucket of keys and values."""
ACK_WAIT_S: Final = 30.0
"""After this time a task that is not acknowledged is given out again: NATS's default."""
_WORKERS: Final = "workers"


@contextmanager
def work_queue() -> Iterator[NatsServers]:
    """Three servers with the queue, which end with the block.

    Raises:
        Unavailable: NATS is not installed, or its queue is not as described.
    """
    with running(NatsServers("always")) as system:
        run(_create(system))
        yield system


async def _create(system: NatsServers) -> None:
    async with connected(system) as (_, jetstream):
        stream = await jetstream.add_stream(
            name=TASKS, subjects=[TASKS], retention="workqueue", num_replicas=REPLICAS, storage="file"
        )
        consumer = await jetstream.add_consumer(
            TASKS, durable_name=_WORKERS, ack_policy="explicit", ack_wait=ACK_WAIT_S, num_replicas=REPLICAS
        )
        await jetstream.create_key_value(bucket=RESULTS, replicas=REPLICAS, storage="file")
    found = stream.config.retention, stream.config.num_replicas, consumer.config.ack_policy
    if found != ("workqueue", REPLICAS, "explicit"):
        raise Unavailable(f"NATS has made no work queue: {found}")


def client_of(urls: list[str]) -> NatsServers:
    """These servers, in a process that has not started them."""
    system = NatsServers()
    system.urls = urls
    return system


async def subscribe(jetstream: Any) -> Any:
    """Become one of the workers."""
    return await jetstream.pull_subscribe_bind(_WORKERS, TASKS)


def result_subject(key: object) -> str:
    """Where to publish a result. The bucket's own ``put`` would wait for each."""
    return f"$KV.{RESULTS}.{key}"


async def count_results(jetstream: Any) -> int:
    """How many are stored."""
    return int((await jetstream.stream_info(f"KV_{RESULTS}")).state.messages)
