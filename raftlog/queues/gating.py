"""Makes ``queue.work`` in a deployed program wait until the previous version has stopped
(``raftlog.client.work.gate``).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from raftlog.client.work import gate
from raftlog.client.work.failure_streak import StreakHistory
from raftlog.client.work.gate import GatedLoop, Progress
from raftlog.client.work.protocol import LoopId
from raftlog.client.work.topic_lookup import look_up_topics
from raftlog.queues.core import QueueCore


@contextmanager
def joined_gate(core: QueueCore, stop: Callable[[], None]) -> Iterator[GatedLoop | None]:
    """Make the block a loop of the deployment, or yield None outside a deployment.

    The block must lie within ``RunningTasks.following_failures``, which forgets the failures at its end.
    """
    context = core.context
    counts = core.context.counts
    gated = gate.join(
        LoopId("queue", context.config.group, (context.topic,)),
        stop,
        lambda: Progress(counts.done, counts.failed_attempts, counts.dead_letters, counts.last_error),
    )
    if gated is None:
        yield None
        return

    failures = context.failures
    failures.gated = gated
    failures.is_replaceable = True
    try:
        with gated.ending(is_retrieved=True):
            yield gated
            gated.history = msgspec.msgpack.encode(failures.history())
    finally:
        failures.gated = None


async def wait_at_gate(core: QueueCore, gated: GatedLoop) -> None:
    """Check that the topic exists, and wait until the gate opens or the queue is stopped or closed."""
    context = core.context

    def is_stopped() -> bool:
        return core.is_stopped or context.is_closed

    await look_up_topics(context.cluster, [context.topic], is_stopped)
    await gated.wait_async(is_stopped)
    if (inherited := gated.take_history()) is not None:
        encoded, age_s = inherited
        context.failures.resume(msgspec.msgpack.decode(encoded, type=StreakHistory).aged(age_s))
