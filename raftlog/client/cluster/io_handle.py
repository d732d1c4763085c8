"""The base class of blocking handles whose work is done by a core object on the I/O thread."""

from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from raftlog.client.cluster.dependents import Core
from raftlog.client.cluster.handle import Handle, leaving
from raftlog.client.cluster.process_client import HasProcessClient, ProcessClient

CoreT = TypeVar("CoreT", bound=Core)


class IoHandle(Handle, Generic[CoreT]):
    """Base class of blocking handles, such as queues, that delegate their work to an asynchronous object (the
    *core*) on the I/O thread.

    A subclass creates the core in its constructor and passes it to :meth:`_own`.

    Args:
        kind: The type of handle, such as "queue", for error messages.
        owner: The Log. The handle keeps it alive, because a Log closes its connections when it is
            garbage-collected.
        client: The Log's client in this process.
    """

    _core: CoreT

    def __init__(self, kind: str, owner: HasProcessClient, client: ProcessClient) -> None:
        super().__init__(kind)
        self._owner = owner
        self._io = client.io
        self._dependents = client.cluster.dependents

    def _own(self, core: CoreT) -> None:
        self._core = core
        self._dependents.add(core)

    def close(self) -> None:
        """Finish the work in flight, and disconnect. Closing twice does nothing.

        If the calling thread is interrupted, closing continues in the background.
        """
        if self._begin_close():
            self._io.call(self._dependents.close(self._core), survives_interrupt=True)

    def _end(self) -> None:
        """Mark the handle as closed at process exit. See
        :class:`raftlog.client.cluster.process_client.Closable`.
        """
        self._begin_close()  # the ProcessClient then closes the underlying object, self._core

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            self.close()

    def __del__(self) -> None:
        core: Any = getattr(self, "_core", None)
        if core is not None and self._usable:
            self._io.call_soon(self._dependents.close_soon, core)
