"""The API of the Transactions page, which shows the open transactions and their ages."""

from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.api.extension import TRANSACTIONS_TOPIC
from raftlog.client.admin.transactions import OpenTransaction, TransactionDescription
from raftlog.console.listing import bool_param, paginate
from raftlog.console.site import SITE, Site, json_response

routes = web.RouteTableDef()

OPEN: Final = frozenset({"ongoing", "prepare_commit", "prepare_abort"})


def _cache_ttl_s(site: Site) -> float:
    """Return for how many seconds the brokers' responses about transactions are cached.

    The time is slightly less than the sampler's interval. Pages poll every two seconds, but a large cluster
    is queried less often.
    """
    return site.sampler.poll_interval_s * 0.75


class TransactionRow(msgspec.Struct, frozen=True):
    """One row of the list of transactional ids."""

    id: str
    state: str
    is_open: bool
    start: float | None
    """The start of the open transaction in seconds since the epoch, or None if no transaction is open."""
    timeout_s: float
    partitions: list[str]
    groups: list[str]


@routes.get("/api/transactions")
async def transactions(request: web.Request) -> web.Response:
    """Return one page of the transactional ids that have an open transaction, or of all ids if ``all=1``."""
    site = request.app[SITE]
    shows_all = bool_param(request, "all")
    await site.require_leaders(TRANSACTIONS_TOPIC)
    described = await site.response_cache.get("transactions", _cache_ttl_s(site), site.log.transactions)
    rows = [_row(transaction) for transaction in described if transaction.state in OPEN or shows_all]
    listed = paginate(request, rows, lambda row: " ".join([row.id, *row.partitions, *row.groups]), _SORTS)
    return json_response(listed | {"ids": len(described)})


_SORTS: Final = {name: attrgetter(name) for name in ("id", "state", "start", "timeout_s")}


def _row(transaction: TransactionDescription) -> TransactionRow:
    return TransactionRow(
        id=transaction.transactional_id,
        state=transaction.state,
        is_open=transaction.state in OPEN,
        start=transaction.start_ms / 1000 if transaction.start_ms else None,
        timeout_s=transaction.timeout_ms / 1000,
        partitions=[f"{topic}[{index}]" for topic, index in transaction.partitions],
        groups=transaction.groups,
    )


class OpenRow(msgspec.Struct, frozen=True):
    """An open transaction in one partition. Consumers with read_committed cannot read past its first
    record.
    """

    partition: int
    first_offset: int
    start: float
    id: str | None
    """The transactional id, or None if no coordinator knows the transaction, which means that it is
    hanging.
    """
    producer_id: str
    """The producer id as a string, because JavaScript cannot represent all 64-bit integers."""
    epoch: int


@routes.get("/api/transactions/{topic}")
async def open_in_topic(request: web.Request) -> web.Response:
    """Return the open transactions that block the read_committed consumers of a topic."""
    site = request.app[SITE]
    topic = request.match_info["topic"]
    await site.require_leaders(topic, TRANSACTIONS_TOPIC)
    described = await site.response_cache.get(
        f"open in {topic}", _cache_ttl_s(site), lambda: site.log.open_transactions(topic)
    )
    return json_response([_open(transaction) for transaction in described])


def _open(transaction: OpenTransaction) -> OpenRow:
    return OpenRow(
        partition=transaction.partition,
        first_offset=transaction.first_offset,
        start=transaction.start_ms / 1000,
        id=transaction.transactional_id,
        producer_id=str(transaction.producer_id),
        epoch=transaction.epoch,
    )
