"""The blocking run: steps are called on the user's thread."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from typing import Any, Generic, ParamSpec, overload

from raftlog.client.cluster.io_handle import IoHandle
from raftlog.client.cluster.process_client import Connects, ProcessClient
from raftlog.client.runs.core import RunCore
from raftlog.errors import SerializationError
from raftlog.record.value_types import PlainT, Undeclared, ValueT
from raftlog.serde import Serde
from raftlog.units import Span

P = ParamSpec("P")

log = logging.getLogger("raftlog.client")


class Run(IoHandle[RunCore], Generic[ValueT]):
    """A program of several steps, which another one can continue. Made by :meth:`raftlog.Log.run`.

    Steps may run on several threads at once.
    """

    def __init__(
        self, owner: Connects, client: ProcessClient, name: str, serde: Serde[Any], retention_ms: Span | None
    ) -> None:
        super().__init__("run", owner, client)
        self._own(self._io.call(_open(client, name, serde, retention_ms)))

    @property
    def name(self) -> str:
        """The run's name."""
        return self._core.name

    @property
    def finished(self) -> tuple[str, ...]:
        """The steps that are finished, by this program or earlier ones, in the order in which they ended."""
        return tuple(self._core.kept)

    @overload
    def step(
        self: Run[Undeclared], name: str, fn: Callable[P, PlainT], /, *args: P.args, **kwargs: P.kwargs
    ) -> PlainT: ...

    @overload
    def step(self, name: str, fn: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> ValueT: ...

    def step(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return ``fn(*args, **kwargs)``, or what it has returned in an earlier program.

        A step that was interrupted is done again from its beginning. What it changes elsewhere should bear
        that: write files under the same names, and topics in transactions.

        Args:
            name: of the step, by which the next program finds its result, whatever ``fn`` and the arguments
                are then. No two steps of a program have the same.
            fn: called on this thread. What it raises is raised here, and nothing is kept.

        Returns:
            The result as it was kept. So with JSON, a tuple is a list, the first time and later.

        Raises:
            ConfigError: the program had a step of that name already.
            SerializationError, RecordTooLarge: the result cannot be kept.
            ProducerFenced: another program has taken over the run. Nothing was kept.
        """
        self._check_open()
        core = self._core
        kept = core.begin(name)
        if kept is not None:
            log.info("run %r: step %r was done before", core.name, name)
            return core.decode(name, kept)
        try:
            result = fn(*args, **kwargs)
            if inspect.isawaitable(result):
                if inspect.iscoroutine(result):
                    result.close()
                raise SerializationError(
                    f"step {name!r} returned a {type(result).__name__}, which has no value yet",
                    hint="let it return ray.get(…), or use a run of raftlog.aio",
                )
            kept = core.encode(name, result)
            self._check_open()
            self._io.call(core.keep(name, kept), keep=True)
        except BaseException:  # raised again
            core.failed(name)
            raise
        return core.decode(name, kept)

    def forget(self, *steps: str) -> None:
        """Drop results, so that these steps are done again.

        Args:
            steps: their names; none: all of the run.

        Raises:
            ProducerFenced: another program has taken over the run.
        """
        self._check_open()
        self._io.call(self._core.forget(steps), keep=True)

    def close(self) -> None:
        """Leave the run to others. If it has no results, its topic is deleted. Closing twice does nothing."""
        super().close()

    def _about(self) -> str:
        return f" {self._core.name!r}"


async def _open(client: ProcessClient, name: str, serde: Serde[Any], retention_ms: Span | None) -> RunCore:
    core = RunCore(client.cluster, name, serde, retention_ms)
    try:
        await core.open()
    except BaseException:  # raised again
        await core.close()
        raise
    return core
