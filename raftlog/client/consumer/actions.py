"""Actions, which let the blocking and the asyncio consumer share logic that has to wait.

A rebalance, a commit or a position lookup takes several steps, some of which wait. Each of these operations
is written once, as a generator that yields *actions* and receives their results. The generator knows nothing
about threads or event loops. The blocking and the asyncio consumer each perform the actions in their own way
(``Consumer._perform``).

The generators change the consumer's state, and they run in the user's thread or task. The coroutines that
they yield run on the event loop and must not change that state: if the user's thread is interrupted, a
coroutine may still be running when the consumer is used again.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from raftlog.client.cluster.waiting import Register
from raftlog.record.types import TopicPartition

if TYPE_CHECKING:
    from raftlog.client.consumer.rebalance import RebalanceHandler

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Callback:
    """An action that calls one of the user's rebalance callbacks. The asyncio consumer awaits an awaitable
    result.
    """

    function: Callable[[list[TopicPartition]], Any]
    partitions: list[TopicPartition]

    def __call__(self) -> Any:
        return self.function(self.partitions)


@dataclass(frozen=True, slots=True)
class Wait:
    """An action that waits until a callback is called or the timeout expires.

    Attributes:
        register: Registers the callback, and returns a function that unregisters it.
        timeout: The timeout in seconds, or None for no limit.
    """

    register: Register
    timeout: float | None


@dataclass(frozen=True, slots=True)
class Rebalance:
    """An action that performs nested actions while ``handler.in_progress`` is set.

    The flag is managed by the code that performs the action, because only its ``finally`` block is sure to
    run after an interrupt. An interrupted generator may stay alive in a traceback.
    """

    handler: RebalanceHandler
    actions: Actions[None]


Action: TypeAlias = Callback | Wait | Rebalance | Coroutine[Any, Any, Any]
"""A step that the consumer performs for a generator. A coroutine is run on the cluster client's event
loop.
"""
Actions: TypeAlias = Generator[Action, Any, T]
