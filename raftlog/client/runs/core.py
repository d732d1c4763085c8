"""What a program has of a run: the results of its finished steps, and the right to add some."""

from __future__ import annotations

import asyncio
import logging
import re
from collections import OrderedDict
from collections.abc import Sequence
from itertools import islice, takewhile
from typing import Any, Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.runs.records import BYTES, NONE, Kept
from raftlog.client.runs.store import RETENTION_MS_MIN, Changes, RunStore
from raftlog.errors import (
    Closed,
    ConfigError,
    DeserializationError,
    PermissionDenied,
    ProducerFenced,
    RaftlogError,
    RecordTooLarge,
    SerializationError,
)
from raftlog.names import did_you_mean
from raftlog.record.rows import as_bytes
from raftlog.serde import Serde, json
from raftlog.units import Span, number_in

log = logging.getLogger("raftlog.client")

NAME_LENGTH_MAX: Final = 200
KEEP_S: Final = 600.0
"""How long a result waits for a cluster that does not answer. The work behind it may have taken hours."""
_TOGETHER_MAX: Final = 1_000
"""Results of steps that end at the same time, in one transaction."""
_TOGETHER_BYTES_MAX: Final = 64 * 1024
"""A larger result joins no other one's transaction."""
_RETENTION_MS_MAX: Final = 2**62
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


class RunCore:
    """A run, on the running loop.

    Args:
        cluster: the client.
        name: of the run.
        serde: of the results.
        retention_ms: see :meth:`raftlog.Log.run`.
    """

    def __init__(
        self, cluster: ClusterClient, name: str, serde: Serde[Any], retention_ms: Span | None
    ) -> None:
        self.name: Final = check_name(name, "a run")
        kept_ms = number_in("ms", retention_ms, "retention_ms")
        if kept_ms is not None and (
            type(kept_ms) is not int or not RETENTION_MS_MIN <= kept_ms <= _RETENTION_MS_MAX
        ):
            raise ConfigError(
                f"retention_ms={retention_ms!r} is not None, or an integer from {RETENTION_MS_MIN} to 2^62"
            )
        if not all(callable(getattr(serde, each, None)) for each in ("serialize", "deserialize")):
            raise ConfigError(
                f"serde={serde!r} needs serialize and deserialize, as those of raftlog.serde have"
            )
        self._cluster = cluster
        self._serde = serde
        self._store = RunStore(cluster, name, kept_ms)
        self._writing = asyncio.Lock()
        """Steps may end on several threads, and a producer has one transaction at a time."""
        self._ended: OrderedDict[str, Kept] = OrderedDict()
        """Results that wait for their transaction."""
        self._begun: set[str] = set()
        self._renewals: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def kept(self) -> dict[str, Kept]:
        """Step -> its result, in the order in which they ended."""
        return self._store.kept

    async def open(self) -> None:
        """Take over the run, and read what is finished. Opening twice does nothing.

        Raises:
            PermissionDenied, ConfigError, ProducerFenced, ConnectionLost, RequestTimeout.
        """
        if self._renewals is not None:
            return
        async with self._writing:
            if self._renewals is None:
                try:
                    await self._write({}, "it is not opened", CALL_TIMEOUT_S, renew=True)
                except PermissionDenied as error:
                    hint = (
                        f"a run needs create, read, write and delete for topic {self._store.topic_name!r}, "
                        "and write for its transactional id"
                    )
                    raise PermissionDenied(error.message, **error.details | {"hint": hint}) from error
                self._renewals = self._cluster.spawn(self._keep_renewing())

    async def _keep_renewing(self) -> None:
        """Keep retention away from the results, however long a step takes."""
        store = self._store
        while True:
            await asyncio.sleep(max(store.renewal_in_s, store.renewal_s / 10))
            async with self._writing:
                try:
                    if store.renewal_in_s <= 0:
                        await store.write({}, KEEP_S)
                except ProducerFenced:  # the end of the step says so
                    return
                except RaftlogError as error:
                    log.warning("the results of run %r were not renewed: %s", self.name, error)

    # -- steps -----------------------------------------------------------------------------------------------

    def begin(self, step: str) -> Kept | None:
        """Begin a step. Returns its result if it has ended before. May be called from any thread.

        Raises:
            ConfigError: this program had a step of that name already.
        """
        check_name(step, "a step")
        if step in self._begun:
            raise ConfigError(
                f"run {self.name!r} has had a step {step!r} already, whose result would be returned again",
                hint='give each step a name of its own, such as f"load {day}"',
            )
        self._begun.add(step)
        return self.kept.get(step)

    def failed(self, step: str) -> None:
        """The step has raised: it may begin again."""
        self._begun.discard(step)

    def encode(self, step: str, result: Any) -> Kept:
        """Serialise a result.

        Raises:
            SerializationError: that is not possible.
        """
        if result is None:
            return Kept(b"", NONE)
        if self._serde is json and isinstance(result, bytes):
            return Kept(result, BYTES)
        try:
            return Kept(as_bytes(self._serde.serialize(result), "a serialised result"))
        except Exception as error:  # user code may raise anything
            raise SerializationError(
                f"cannot keep the result of step {step!r}, a {type(result).__name__}: {error}",
                hint="return plain values and keep the rest in files, or give log.run another serde",
            ) from error

    def decode(self, step: str, kept: Kept) -> Any:
        """A step's result as the program gets it, the first time and later.

        Raises:
            DeserializationError: it was written with another serde.
        """
        if kept.kind:
            return None if kept.kind == NONE else kept.value
        try:
            return self._serde.deserialize(kept.value)
        except Exception as error:  # user code may raise anything
            raise DeserializationError(
                f"cannot read the result of step {step!r} of run {self.name!r}: {error}",
                hint="use the serde with which it was written, or run.forget() it",
            ) from error

    async def keep(self, step: str, kept: Kept) -> None:
        """Commit the result of a step, and with it those of others that have ended meanwhile.

        Raises:
            ProducerFenced: another program has taken over the run.
            RecordTooLarge: the result is.
            RaftlogError: the cluster has not answered for :data:`KEEP_S`.
        """
        self._ended[step] = kept
        try:
            async with self._writing:
                if step not in self._ended:
                    return
                waiting = islice(self._ended.items(), _TOGETHER_MAX)
                small = takewhile(lambda each: len(each[1].value) <= _TOGETHER_BYTES_MAX, waiting)
                results = {step: kept, **dict(small)}
                try:
                    await self._write(results, f"step {step!r} does not count")
                except RecordTooLarge:
                    if len(results) == 1:
                        raise
                    results = {step: kept}  # it may be another one
                    await self._write(results, f"step {step!r} does not count")
                for each in results:
                    self._ended.pop(each, None)
        except RecordTooLarge as error:
            raise RecordTooLarge(
                f"the result of step {step!r} is too large: {error.message}",
                hint="keep it in a file or a topic, and return where it is",
            ) from error
        finally:
            self._ended.pop(step, None)

    async def forget(self, steps: Sequence[str]) -> None:
        """Drop the results of these steps, or of all, in one transaction.

        Raises:
            As :meth:`keep`.
        """
        names = [check_name(each, "a step") for each in steps]
        async with self._writing:
            for each in names:
                if each not in self.kept and (remark := did_you_mean(each, self.kept)):
                    log.warning("run %r has no result of step %r to forget%s", self.name, each, remark)
            changes = dict.fromkeys(names or self.kept)
            await self._write(changes, "nothing is forgotten", renew=not names)
            self._begun.difference_update(changes)

    async def _write(self, changes: Changes, lost: str, seconds: float = KEEP_S, renew: bool = False) -> None:
        if self._is_closed:
            raise Closed(f"run {self.name!r} is closed: {lost}")
        try:
            await self._store.write(changes, seconds, renew=renew)
        except ProducerFenced as error:
            raise ProducerFenced(
                f"another program has taken over run {self.name!r}: {lost}", hint="leave the run to it"
            ) from error

    async def close(self) -> None:
        """Leave the run. A result that is being written is written first."""
        if self._renewals is not None:
            self._renewals.cancel()
        async with self._writing:
            self._is_closed = True
            await self._store.close()


def check_name(name: Any, what: str) -> str:
    """Return the name of a run or a step.

    Raises:
        ConfigError: it is none.
    """
    if not isinstance(name, str) or not 0 < len(name) <= NAME_LENGTH_MAX or _SURROGATE.search(name):
        raise ConfigError(
            f"the name of {what} is a text of 1 to {NAME_LENGTH_MAX} characters, not {name!r:.80}"
        )
    return name
