"""The producer's side of ``log.once``: one transaction, under an id that commits at most once.

The guarantee is the coordinator's (``raftlog.broker.coordinators.once_coordinator``). The producer opens the
id with a request of its own. If the id has committed before, the producer accepts records as usual, but
discards them instead of sending them. Its commit fails if one of their topics is newer than the id's commit,
because the earlier attempt cannot have written to that topic.
"""

import copy
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from uuid import UUID

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.producer.transaction_manager import LEAVE_TIMEOUT_S, TransactionManager
from raftlog.client.producer.transaction_states import State
from raftlog.config import ProducerConfig
from raftlog.errors import (
    CommitInDoubt,
    ConfigError,
    InvalidTransaction,
    ProducerFenced,
    RaftlogError,
    TransactionAborted,
    TransactionTimedOut,
)
from raftlog.net.rpc_transactions import EnlistRequest, OpenOnceRequest
from raftlog.util.names import ID_LENGTH_MAX, ONCE_PREFIX

log = logging.getLogger("raftlog.client")

ONCE_ID_LENGTH_MAX: Final = ID_LENGTH_MAX - len(ONCE_PREFIX)
_CAUSE_TIMEOUT_S: Final = 5.0
"""How long a failed block waits for the coordinator to report why it was aborted."""
_RETRY_ADVICE: Final = (
    "concurrent attempts abort each other, so wait for a random time longer than a block takes, and then run "
    "the block again with the same id"
)
_HINTS: Final[Mapping[type[RaftlogError], str]] = {
    ProducerFenced: f"{_RETRY_ADVICE}, or let the task fail. Do not return as if the records were written, "
    "because the other attempt may never commit. Unrelated blocks need different ids",
    CommitInDoubt: "run the block again with the same id, which writes the records only if they are missing",
    TransactionAborted: _RETRY_ADVICE,
    TransactionTimedOut: "do slow work before the first send, or pass a higher transaction_timeout_ms",
}
"""Replaces the errors' usual hints, which assume a producer that continues with another transaction."""


def once_config(once_id: object, settings: Mapping[str, Any]) -> ProducerConfig:
    """Check the arguments of ``log.once``, and return the settings of its producer.

    Raises:
        ConfigError: The id or a setting is invalid.
    """
    if not isinstance(once_id, str | UUID):
        raise ConfigError(
            f"the id of log.once must be a string or a UUID, got {type(once_id).__name__}",
            hint='all programs share these ids, so name the kind of work, as in f"order-{number}"',
        )

    name = str(once_id) if isinstance(once_id, UUID) else once_id
    if not 0 < len(name) <= ONCE_ID_LENGTH_MAX:
        raise ConfigError(
            f"the id of log.once must have 1 to {ONCE_ID_LENGTH_MAX} characters, got {len(name)}"
        )

    explicit_settings = ProducerConfig._given_in(settings)
    if explicit_settings.get("transactional_id") is not None:
        raise ConfigError("log.once takes no transactional_id, because its first argument is the id")
    return ProducerConfig.model_validate({**explicit_settings, "transactional_id": ONCE_PREFIX + name})


def input_not_allowed(action: str) -> ConfigError:
    """Build the error for a call that would make a block of ``log.once`` consume its input."""
    return ConfigError(
        f"cannot {action} in log.once: a retry would read other input, and lose it when its sends are "
        "discarded",
        hint="use log.process, or a transaction of log.producer(transactional_id=…)",
    )


class OnceManager(TransactionManager):
    """Runs one attempt at an id of ``log.once``. Used only on the event loop."""

    _is_repeat = False
    _newer_topic: str | None = None
    """In a repeat, a topic of the discarded records that was created after the id had been used."""
    _has_begun = False
    _unexplained_abort: TransactionAborted | None = None
    """The error with which the attempt failed, if a partition reported the abort. Only the coordinator knows
    the cause of an abort.
    """
    _must_release = False
    """True if the coordinator keeps the id for this attempt until it gets a request to commit or abort."""

    @property
    def once_id(self) -> str:
        """The id that the user passed."""
        return self.transactional_id.removeprefix(ONCE_PREFIX)

    @property
    def description(self) -> str:
        """Names the transaction in messages for the user."""
        return f"the transaction of log.once({self.once_id!r})"

    @property
    def is_repeat(self) -> bool:
        """Whether the id had committed before this attempt opened it. Any thread may read this."""
        if not self._has_begun:
            raise InvalidTransaction(
                f"is_repeat is not known yet, because {self.description} has not begun",
                hint="read it inside or after `with log.once(id) as txn:`",
            )
        return self._is_repeat

    def not_current_error(self) -> InvalidTransaction:
        """Build the error for a call before the transaction has begun, or after it has ended."""
        if not self._has_begun:
            return InvalidTransaction(
                f"{self.description} has not begun",
                hint="use it inside `with log.once(id) as txn:`, or `async with` in asyncio",
            )
        return InvalidTransaction(
            f"{self.description} has already ended",
            hint="to retry a block that failed, run a new `with log.once(id)` block with the same id; "
            "further records need a block with another id",
        )

    def check_not_begun(self) -> None:
        """Raise InvalidTransaction if the only transaction has already begun."""
        if self._has_begun:
            raise InvalidTransaction(
                f"{self.description} has already begun",
                hint="call log.once again for each attempt",
            )

    def begin(self) -> bool:
        """Begin the only transaction. Return False if :meth:`recover` must be called first."""
        self.check_not_begun()
        self._has_begun = super().begin()
        return self._has_begun

    async def _open_id(self, place: PartitionView, timeout: float) -> None:
        """Open the id at its coordinator (the leader of ``place``), and find out whether it has committed
        before.

        If it has, the response has no producer identity, and this attempt discards its records.
        """
        request = OpenOnceRequest(place.topic_id, place.index, self.transactional_id, self._timeout_ms)
        response, _ = await self._cluster.call_leader(place, request, timeout=timeout)

        if response.identity is not None:
            self._session.identity = Identity(*response.identity)
            self._must_release = True
            return

        self._is_repeat = True
        self._sender.discard_records(partial(self._note_discarded, response.topics_version))
        log.warning(
            "log.once(%r) has committed before, so the records that this block sends are discarded. That is "
            "expected in a retry. If these are new records, give them an id of their own.",
            self.once_id,
        )

    def _note_discarded(self, topics_version: int, view: PartitionView) -> None:
        topic = self._cluster.cache.topics.get(view.topic)
        if topic is not None and 0 < topics_version < topic.created_version:
            self._newer_topic = topic.name

    async def commit(self, timeout: float | None, thread: int | None = None) -> None:
        """Deliver all records, and commit them. Without any, the id stays unused.

        Raises:
            ConfigError: The block is a repeat, and has sent records to a topic that is newer than the id.
        """
        try:
            await super().commit(timeout, thread)
        except RaftlogError as error:
            await self.raise_cause(error)
            _replace_hint(error)
            raise

        if self._newer_topic is not None:
            raise ConfigError(
                f"log.once({self.once_id!r}) had committed before topic {self._newer_topic!r} was created, "
                "so the records of this block were not written",
                topic=self._newer_topic,
                hint="to write them, pass an id that has not been used, such as one with the name of this "
                "run; if the topic has them already, as after a restore, skip the sends when txn.is_repeat",
            )

    def explain(self, error: BaseException) -> BaseException:
        """Return a failed batch's error with the id, the cause if it is known, and advice for a block."""
        # While the transaction is open or committing, a batch's error comes from its partition, which does
        # not know the cause.
        is_from_partition = self.state in (State.OPEN, State.COMMITTING)
        if isinstance(error, ProducerFenced) and is_from_partition:
            fenced = ProducerFenced(
                f"another attempt has taken over log.once({self.once_id!r})", **error.details
            )
            fenced.__cause__ = error
            return _replace_hint(fenced)

        if type(error) is TransactionAborted and is_from_partition:
            self._unexplained_abort = TransactionAborted(
                f"{self.description} was aborted, because another attempt took over the id, the block was "
                f"open for more than {self._timeout_ms} ms (transaction_timeout_ms), or an operator "
                "aborted it"
            )
            self._unexplained_abort.__cause__ = error
            return _replace_hint(self._unexplained_abort)

        if type(error) is TransactionAborted and isinstance(self.error, ProducerFenced | TransactionAborted):
            error = self.error  # This batch only fails because the transaction has failed.

        if isinstance(error, RaftlogError) and type(error) in _HINTS:
            explained = _replace_hint(copy.copy(error))
            explained.__cause__ = error.__cause__
            return explained
        return error

    def is_unexplained(self, error: BaseException | None) -> bool:
        """Return whether the error reports an abort of this attempt without its cause. Thread-safe."""
        abort = self._unexplained_abort
        # The user's block gets copies of the error, so identity cannot be compared.
        return abort is not None and isinstance(error, TransactionAborted) and error.message == abort.message

    async def raise_cause(self, error: BaseException | None) -> None:
        """If the error reports an abort without its cause, raise the cause that the coordinator reports.

        Return normally for any other error, or if the coordinator names no cause in time.
        """
        if not self.is_unexplained(error) or self.state is not State.FAILED:
            return

        # An enlistment without partitions changes nothing, but is rejected with the reason for the abort.
        place = self._session.coordinator
        request = EnlistRequest(
            topic_id=place.topic_id,
            partition=place.index,
            transactional_id=self.transactional_id,
            producer_id=self._session.identity.producer_id,
            epoch=self._session.identity.epoch,
            partitions=[],
            groups=[],
        )
        try:
            await self._cluster.call_leader(place, request, timeout=_CAUSE_TIMEOUT_S)
        except (ProducerFenced, TransactionAborted) as cause:
            if self.state is State.FAILED:  # Another thread may have ended the transaction meanwhile.
                if cause.fatal:
                    self._fail_permanently(cause)
                else:
                    self.error = cause
            raise _replace_hint(cause) from error
        except RaftlogError as failure:
            log.info("could not find out why %s was aborted: %s", self.description, failure)

    def warn_of_silent_abort(self, error: BaseException) -> None:
        """Warn like the base class, except in a repeat, whose records an earlier attempt has committed."""
        if not self._is_repeat:
            super().warn_of_silent_abort(error)

    def _refusal(self) -> RaftlogError:
        return _replace_hint(super()._refusal())

    async def leave(self) -> None:
        """Prepare to close the producer. Release the id if nothing was sent, so that it takes no room."""
        await super().leave()
        if self._must_release and self.state is State.READY:
            await self._abort_unused(LEAVE_TIMEOUT_S)

    async def _end(self, commit: bool, timeout: float, retriable: Callable[[BaseException], bool]) -> None:
        self._must_release = False
        await super()._end(commit, timeout, retriable)


def _replace_hint(error: RaftlogError) -> RaftlogError:
    if "hint" not in error.details:
        error.hint = _HINTS.get(type(error), error.hint)
    return error
