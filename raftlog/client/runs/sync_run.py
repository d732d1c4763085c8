"""The blocking handle for a run, a multi-step program that can be resumed. Steps execute on the caller's
thread.
"""

import inspect
import logging
from collections.abc import Callable
from typing import Any, Generic, ParamSpec, overload

from raftlog.client.cluster.io_handle import IoHandle
from raftlog.client.cluster.process_client import HasProcessClient, ProcessClient
from raftlog.client.runs.arguments import digest_of, hides_arguments
from raftlog.client.runs.core import RunCore
from raftlog.errors import SerializationError
from raftlog.record.value_types import PlainT, Undeclared, ValueT
from raftlog.serde import Serde
from raftlog.util.units import Span

P = ParamSpec("P")

log = logging.getLogger("raftlog.client")


class Run(IoHandle[RunCore], Generic[ValueT]):
    """A multi-step program whose step results are stored, so that a restarted program can resume it.

    Create one with :meth:`raftlog.Log.run`. Steps may run on several threads at once.
    """

    def __init__(
        self,
        owner: HasProcessClient,
        client: ProcessClient,
        name: str,
        serde: Serde[Any],
        retention_ms: Span | None,
    ) -> None:
        super().__init__("run", owner, client)
        self._own(self._io.call(_open(client, name, serde, retention_ms)))

    @property
    def name(self) -> str:
        """The run's name."""
        return self._core.name

    @property
    def finished(self) -> tuple[str, ...]:
        """The names of the steps that this program or earlier ones have finished, in order of completion."""
        return tuple(self._core.stored_results)

    @overload
    def step(
        self: Run[Undeclared], name: str, fn: Callable[P, PlainT], /, *args: P.args, **kwargs: P.kwargs
    ) -> PlainT: ...

    @overload
    def step(self, name: str, fn: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> ValueT: ...

    def step(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call ``fn(*args, **kwargs)`` and store its result, or return the stored result if the step has
        already finished.

        An interrupted step starts again from the beginning, so its side effects must be safe to repeat. For
        example, write files under fixed names, and write to topics in transactions.

        Args:
            name: the name of the step, which must be unique within the program. A restarted program finds the
                result by this name.
            fn: the function to call on the current thread. If it raises, the exception propagates and nothing
                is stored.

        Returns:
            The result as deserialised from its stored form, even the first time. With JSON, for example, a
            tuple always comes back as a list.

        Raises:
            ConfigError: this program has already used the step name, or the step's stored result is for other
                arguments. Only arguments that are plain data are compared, and a lambda without arguments is
                not.
            SerializationError, RecordTooLarge: the result cannot be stored.
            ProducerFenced: another program has taken over the run. The result was not stored.
        """
        self._check_open()
        core = self._core
        arguments = digest_of(fn, args, kwargs)
        stored = core.begin(name, None if hides_arguments(fn, args, kwargs) else arguments)
        if stored is not None:
            log.info("run %r: step %r has already finished, using its stored result", core.name, name)
            return core.decode(name, stored)

        try:
            result = fn(*args, **kwargs)
            _reject_awaitable(name, result)
            stored = core.encode(name, result, arguments)
            self._check_open()
            # The result may have taken long to compute, so its commit continues if this thread is
            # interrupted.
            self._io.call(core.store_result(name, stored), survives_interrupt=True)
        except BaseException:  # re-raised below
            core.note_step_failed(name)
            raise
        return core.decode(name, stored)

    def forget(self, *steps: str) -> None:
        """Delete stored results, so that these steps run again.

        Args:
            steps: the names of the steps. With no arguments, all results of the run are deleted.

        Raises:
            ProducerFenced: another program has taken over the run.
        """
        self._check_open()
        self._io.call(self._core.forget(steps), survives_interrupt=True)

    def close(self) -> None:
        """Close the run, and delete its topic if it has no results. Closing a closed run does nothing."""
        super().close()

    def _about(self) -> str:
        return f" {self._core.name!r}"


def _reject_awaitable(name: str, result: object) -> None:
    """Raise SerializationError if a step has returned an awaitable, which a blocking run cannot await."""
    if inspect.isawaitable(result):
        # Close the coroutine, or Python would also warn that it was never awaited.
        if inspect.iscoroutine(result):
            result.close()
        raise SerializationError(
            f"step {name!r} must return a value, got an awaitable {type(result).__name__}",
            hint="return ray.get(…) from the step, or use a run from raftlog.aio",
        )


async def _open(client: ProcessClient, name: str, serde: Serde[Any], retention_ms: Span | None) -> RunCore:
    core = RunCore(client.cluster, name, serde, retention_ms)
    try:
        await core.open()
    except BaseException:  # re-raised below
        await core.close()
        raise
    return core
