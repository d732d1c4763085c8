"""Previews of aborting transactions."""

from dataclasses import dataclass
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.previews.preview import Preview, Tolerant
from raftlog.client.admin.transactions import TransactionMethods
from raftlog.errors import InvalidTransaction

_START_JITTER_MS: Final = 1_000
"""How much a transaction's start may differ between two descriptions. The coordinator converts that time to
its wall clock for each response.
"""
_HIDDEN: Final = "Consumers that read only committed records will not see the records of this transaction."


@dataclass(frozen=True, kw_only=True)
class AbortPreview(Preview[bool]):
    """The preview of an abort. Its ``apply`` returns ``is_open``."""

    is_open: bool
    """False if the abort only ends the producer's epoch."""


class TransactionPreviews(TransactionMethods, OfCluster):
    """Previews the aborts of transactions."""

    async def abort(self, transactional_id: str) -> AbortPreview:
        """Preview :meth:`abort_transaction`."""
        found = await self.describe_transaction(transactional_id)
        # In the "prepare" states, the outcome is final and only the markers are missing. An abort would wait
        # for them, and then meet the producer's next transaction.
        is_open = found.state == "ongoing"
        expected = (found.producer_id, found.epoch) if is_open else None
        # Some Kafka clients keep their epoch from one transaction to the next, so compare the start too.
        start = Tolerant(found.start_ms, lambda start_ms: abs(start_ms - found.start_ms) < _START_JITTER_MS)
        identity = (found.producer_id, found.epoch, is_open)

        async def apply(_: bool) -> bool:
            await self._abort(transactional_id, expected, CALL_TIMEOUT_S, only_fences=not is_open)
            return is_open

        # An abort without an open transaction is allowed, because a hanging transaction of this id can be
        # aborted only after its epoch has ended.
        only_fences = (
            f"{transactional_id} has no open transaction whose outcome can still change, so aborting only "
            "fences its producer by ending the current epoch"
        )
        return AbortPreview(
            basis={"the transaction": identity, "its start": start if is_open else None},
            apply=apply,
            says=f"{_HIDDEN} Its producer will get a TransactionAborted error." if is_open else "",
            warnings=[] if is_open else [only_fences],
            is_open=is_open,
        )

    async def abort_hanging(self, topic: str, partition: int, producer_id: int, epoch: int) -> AbortPreview:
        """Preview :meth:`abort_hanging_transaction`."""

        async def apply(_: bool) -> bool:
            await self.abort_hanging_transaction(topic, partition, producer_id, epoch)
            return True

        for found in await self.open_transactions(topic):
            if (found.partition, found.producer_id, found.epoch) == (partition, producer_id, epoch):
                return AbortPreview(
                    basis={"the transaction": found.first_offset},
                    apply=apply,
                    says=_HIDDEN,
                    is_open=True,
                )
        raise InvalidTransaction(
            f"{topic}[{partition}] has no open transaction of producer {producer_id} with epoch {epoch}"
        )
