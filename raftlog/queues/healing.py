"""Closes, releases and constructs the class of ``queue.work`` again, once its calls have only failed."""

import asyncio
import gc
import inspect
import logging
from typing import Any

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.runner import Raised, await_guarded, call_guarded
from raftlog.queues.task_function import Function, check_function

log = logging.getLogger("raftlog.client")


class WorkFunction:
    """The function that ``queue.work`` calls. Only this object refers to an instance of the user's class.

    Its methods must run where the calls do, because the instance may belong to a thread or an event loop.

    Args:
        given: the function, or a class that is constructed once.
    """

    def __init__(self, topic: str, given: Any) -> None:
        self.given = given
        self.call: Function = given
        self._topic = topic

    @property
    def is_async(self) -> bool:
        """Whether the class's ``__call__`` is defined with ``async def``."""
        return inspect.iscoroutinefunction(self.given.__call__)

    def renew(self) -> BaseException | None:
        """Replace the instance of a class whose calls are regular, and return the constructor's error."""
        if (close := self._take_close()) is not None:
            if inspect.iscoroutinefunction(close):
                self._check_closed(asyncio.run(await_guarded(lambda method: method(), close)))
            else:
                self._check_closed(call_guarded(lambda method: method(), close))
        del close
        return self._construct()

    async def renew_async(self) -> BaseException | None:
        """Replace the instance of a class whose calls are ``async``, and return the constructor's error."""
        if (close := self._take_close()) is not None:
            self._check_closed(await await_guarded(lambda method: method(), close))
        del close
        return self._construct()

    def _take_close(self) -> Any:
        """Forget the instance, and return its method for closing. Return None if there is none."""
        instance, self.call = self.call, self.given
        if instance is self.given:  # The previous constructor has failed.
            return None
        return getattr(instance, "aclose", None) or getattr(instance, "close", None)

    def _check_closed(self, outcome: Any) -> None:
        if type(outcome) is Raised:
            log.warning(
                "queue %s: closing the worker has failed: %s", self._topic, format_error(outcome.error)
            )

    def _construct(self) -> BaseException | None:
        gc.collect()  # A model in a reference cycle would still hold the memory that the next one needs.
        outcome = call_guarded(lambda kind: check_function(kind()), self.given)
        if type(outcome) is Raised:
            return outcome.error
        self.call = outcome
        return None
