"""The asyncio handle for a run, a multi-step program that can be resumed."""

import inspect
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Generic, ParamSpec, Self, overload

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.handle import Handle, leaving
from raftlog.client.runs.arguments import digest_of, hides_arguments
from raftlog.client.runs.core import RunCore
from raftlog.record.value_types import PlainT, Undeclared, ValueT
from raftlog.serde import Serde
from raftlog.util.units import Span

P = ParamSpec("P")


class Run(Handle, Generic[ValueT]):
    """The asyncio version of :class:`raftlog.Run`, for use with ``async with`` and ``await``.

    Create one with :meth:`raftlog.aio.Log.run`. Entering ``async with`` takes the run over from any other
    program.
    """

    def __init__(
        self, cluster: ClusterClient, name: str, serde: Serde[Any], retention_ms: Span | None
    ) -> None:
        super().__init__("run")
        self._core = RunCore(cluster, name, serde, retention_ms)

    @property
    def name(self) -> str:
        """The run's name."""
        return self._core.name

    @property
    def finished(self) -> tuple[str, ...]:
        """The names of the finished steps. See :attr:`raftlog.Run.finished`."""
        return tuple(self._core.stored_results)

    @overload
    async def step(
        self: Run[Undeclared],
        name: str,
        fn: Callable[P, Awaitable[PlainT]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> PlainT: ...

    @overload
    async def step(
        self: Run[Undeclared], name: str, fn: Callable[P, PlainT], /, *args: P.args, **kwargs: P.kwargs
    ) -> PlainT: ...

    @overload
    async def step(
        self, name: str, fn: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> ValueT: ...

    async def step(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a step, or return its stored result. See :meth:`raftlog.Run.step`.

        If ``fn`` returns an awaitable, such as a coroutine or an ObjectRef, it is awaited to obtain the
        result.
        """
        await self._open()
        core = self._core
        arguments = digest_of(fn, args, kwargs)
        stored = core.begin(name, None if hides_arguments(fn, args, kwargs) else arguments)

        if stored is None:  # No earlier program has finished this step.
            try:
                result = fn(*args, **kwargs)
                if inspect.isawaitable(result):
                    result = await result
                stored = core.encode(name, result, arguments)
                self._check_open()
                await core.store_result(name, stored)
            except BaseException:  # re-raised below
                core.note_step_failed(name)
                raise
        return core.decode(name, stored)

    async def forget(self, *steps: str) -> None:
        """Delete stored results, so that these steps run again. See :meth:`raftlog.Run.forget`."""
        await self._open()
        await self._core.forget(steps)

    async def _open(self) -> None:
        self._check_open()
        await self._core.open()

    async def close(self) -> None:
        """Close the run. See :meth:`raftlog.Run.close`."""
        if self._begin_close():
            await self._core.close()

    def _about(self) -> str:
        return f" {self._core.name!r}"

    async def __aenter__(self) -> Self:
        await self._open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            await self.close()
