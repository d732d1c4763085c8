"""The run implementation that the blocking and asyncio handles share. It loads the results of finished steps
and commits new ones.
"""

import asyncio
import logging
import re
from collections import OrderedDict
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.runs.records import BYTES, NONE, StoredResult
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
from raftlog.record.rows import as_bytes
from raftlog.serde import Serde, json
from raftlog.util.names import did_you_mean
from raftlog.util.units import Span, number_in

log = logging.getLogger("raftlog.client")

NAME_LENGTH_MAX: Final = 200
_RESULTS_PER_TRANSACTION_MAX: Final = 1_000
"""Maximum number of concurrently finished steps whose results are committed in one transaction."""
_BATCHED_RESULT_BYTES_MAX: Final = 64 * 1024
"""A step's result is committed in a transaction that another step started only if it has at most this many
bytes.
"""
_RETENTION_MS_MAX: Final = 2**62
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


class RunCore:
    """Implements a run (a resumable multi-step program) on the running event loop, for one blocking or
    asyncio handle.

    Args:
        cluster: the cluster client.
        name: the name of the run.
        serde: serialises the step results.
        retention_ms: how long results are kept; see :meth:`raftlog.Log.run`.
    """

    def __init__(
        self, cluster: ClusterClient, name: str, serde: Serde[Any], retention_ms: Span | None
    ) -> None:
        self.name: Final = check_name(name, "a run")
        retention = number_in("ms", retention_ms, "retention_ms")
        if retention is not None and (
            type(retention) is not int or not RETENTION_MS_MIN <= retention <= _RETENTION_MS_MAX
        ):
            raise ConfigError(
                f"retention_ms must be None or an integer from {RETENTION_MS_MIN} to 2^62, got "
                f"{retention_ms!r}"
            )
        if not all(callable(getattr(serde, method, None)) for method in ("serialize", "deserialize")):
            raise ConfigError(
                "serde must have serialize and deserialize methods, like those in raftlog.serde, got "
                f"{serde!r}"
            )

        self._cluster = cluster
        self._serde = serde
        self._store = RunStore(cluster, name, retention)
        self._write_lock = asyncio.Lock()
        """Allows one write at a time, because steps may finish on several threads but a producer has only one
        open transaction.
        """
        self._pending_results: OrderedDict[str, StoredResult] = OrderedDict()
        """Results of finished steps that are waiting to be committed."""
        self._started_steps: set[str] = set()
        self._renewal_task: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def stored_results(self) -> dict[str, StoredResult]:
        """The stored result of each finished step, by step name and in order of completion."""
        return self._store.stored_results

    async def open(self) -> None:
        """Load the results of the run's finished steps, and fence any other program that has the run open.

        If this object has already opened the run, do nothing.

        Raises:
            PermissionDenied, ConfigError, ProducerFenced, ConnectionLost, RequestTimeout.
        """
        if self._renewal_task is not None:
            return
        async with self._write_lock:
            # Another step may have opened the run while this call was waiting for the lock.
            if self._renewal_task is None:
                try:
                    await self._write({}, "it was not opened", CALL_TIMEOUT_S, renew=True)
                except PermissionDenied as error:
                    hint = (
                        "a run needs the create, read, write and delete permissions on topic "
                        f"{self._store.topic_name!r}, and write on its transactional id"
                    )
                    raise PermissionDenied(error.message, **error.details | {"hint": hint}) from error
                self._renewal_task = self._cluster.spawn(self._keep_renewing())

    async def _keep_renewing(self) -> None:
        """Rewrite the results periodically, so that retention does not delete them during a long step."""
        store = self._store
        while True:
            # The minimum delay keeps a renewal that fails from being retried in a tight loop.
            await asyncio.sleep(max(store.renewal_in_s, store.renewal_s / 10))
            async with self._write_lock:
                try:
                    if store.renewal_in_s <= 0:
                        await store.write({}, None)
                except ProducerFenced:  # the current step raises this error when it stores its result
                    return
                except RaftlogError as error:
                    log.warning("could not renew the results of run %r: %s", self.name, error)

    # -- steps -----------------------------------------------------------------------------------------------

    def begin(self, step: str, arguments_digest: bytes | None) -> StoredResult | None:
        """Register the start of a step, and return its stored result if it has one. Thread-safe.

        Args:
            arguments_digest: the digest of the step's arguments, or None to accept any stored result.

        Raises:
            ConfigError: this program has already used the step name, or the stored result is for other
                arguments.
        """
        check_name(step, "a step")
        if step in self._started_steps:
            raise ConfigError(
                f"run {self.name!r} already has a step named {step!r}, and reusing the name would return "
                "that step's result",
                hint='give each step a unique name, such as f"load {day}"',
            )

        stored = self.stored_results.get(step)
        # A result that was stored before release 1.2 has no digest, so its arguments cannot be compared.
        if stored is not None and stored.arguments and arguments_digest not in (None, stored.arguments):
            raise ConfigError(
                f"step {step!r} in run {self.name!r} has a stored result for other arguments",
                hint=f"call run.forget({step!r}) to run the step again. If the arguments are meant to "
                "change between attempts, hide them in a lambda, which gets the stored result",
            )

        self._started_steps.add(step)
        return stored

    def note_step_failed(self, step: str) -> None:
        """Allow a step that raised to be started again under the same name."""
        self._started_steps.discard(step)

    def encode(self, step: str, result: Any, arguments: bytes) -> StoredResult:
        """Serialise a step's result, for storage with the digest of its arguments.

        Raises:
            SerializationError: the result cannot be serialised.
        """
        if result is None:
            return StoredResult(b"", NONE, arguments)
        if self._serde is json and isinstance(result, bytes):
            return StoredResult(result, BYTES, arguments)
        try:
            return StoredResult(
                as_bytes(self._serde.serialize(result), "a serialised result"), b"", arguments
            )
        except Exception as error:  # user code may raise anything
            raise SerializationError(
                f"cannot serialise the result of step {step!r}, of type {type(result).__name__}: {error}",
                hint="return plain values and store the rest in files, or pass another serde to log.run",
            ) from error

    def decode(self, step: str, stored: StoredResult) -> Any:
        """Deserialise a stored result. New results go through this too, so a step returns the same value on
        every execution.

        Raises:
            DeserializationError: the result was written with a different serde.
        """
        if stored.kind:
            return None if stored.kind == NONE else stored.value
        try:
            return self._serde.deserialize(stored.value)
        except Exception as error:  # user code may raise anything
            raise DeserializationError(
                f"cannot read the result of step {step!r} in run {self.name!r}: {error}",
                hint="use the serde that wrote it, or delete it with run.forget()",
            ) from error

    async def store_result(self, step: str, result: StoredResult) -> None:
        """Commit a step's result, together with the results of any other steps that are waiting to be
        committed.

        The call waits out a broker outage of any length, because the step may have taken hours to compute.

        Raises:
            ProducerFenced: another program has taken over the run.
            RecordTooLarge: the result is too large.
        """
        self._pending_results[step] = result
        try:
            async with self._write_lock:
                # While this call was waiting for the lock, another step's transaction may have included its
                # result.
                if step not in self._pending_results:
                    return

                results = {step: result, **self._small_pending_results()}
                try:
                    await self._write(results, f"the result of step {step!r} was not stored")
                except RecordTooLarge:
                    if len(results) == 1:
                        raise
                    # Retry with this step's result alone, because the oversized result may belong to another
                    # step.
                    results = {step: result}
                    await self._write(results, f"the result of step {step!r} was not stored")

                for written_step in results:
                    self._pending_results.pop(written_step, None)
        except RecordTooLarge as error:
            raise RecordTooLarge(
                f"the result of step {step!r} is too large: {error.message}",
                hint="store it in a file or a topic, and return its location",
            ) from error
        finally:
            self._pending_results.pop(step, None)

    def _small_pending_results(self) -> dict[str, StoredResult]:
        """Return the oldest results that are waiting to be committed, up to the first large one."""
        results = {}
        for step, result in islice(self._pending_results.items(), _RESULTS_PER_TRANSACTION_MAX):
            if len(result.value) > _BATCHED_RESULT_BYTES_MAX:
                break
            results[step] = result
        return results

    async def forget(self, steps: Sequence[str]) -> None:
        """Delete the results of these steps in one transaction, or all results if ``steps`` is empty.

        Raises:
            RaftlogError: the same errors as :meth:`store_result`.
        """
        names = [check_name(step, "a step") for step in steps]
        async with self._write_lock:
            for step in names:
                if step not in self.stored_results and (remark := did_you_mean(step, self.stored_results)):
                    log.warning("run %r has no result of step %r to forget%s", self.name, step, remark)

            changes = dict.fromkeys(names or self.stored_results)
            await self._write(changes, "no results were deleted", renew=not names)
            self._started_steps.difference_update(changes)

    async def _write(
        self, changes: Changes, consequence: str, seconds: float | None = None, renew: bool = False
    ) -> None:
        if self._is_closed:
            raise Closed(f"run {self.name!r} is closed: {consequence}")
        try:
            await self._store.write(changes, seconds, renew=renew)
        except ProducerFenced as error:
            raise ProducerFenced(
                f"another program has taken over run {self.name!r}: {consequence}",
                hint="let the other program continue the run",
            ) from error

    async def close(self) -> None:
        """Close the run, after waiting for any write in progress."""
        if self._renewal_task is not None:
            self._renewal_task.cancel()
        async with self._write_lock:
            self._is_closed = True
            await self._store.close()


def check_name(name: Any, what: str) -> str:
    """Validate the name of a run or a step, and return it.

    Raises:
        ConfigError: the name is invalid.
    """
    if not isinstance(name, str) or not 0 < len(name) <= NAME_LENGTH_MAX or _SURROGATE.search(name):
        raise ConfigError(
            f"the name of {what} must be a string of 1 to {NAME_LENGTH_MAX} characters, got {name!r:.80}"
        )
    return name
