"""The API of the Transactions page, which shows the open transactions and their ages."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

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
    site, shows_all = request.app[SITE], bool_param(request, "all")
    found = await site.response_cache.get("transactions", _cache_ttl_s(site), site.log.transactions)
    rows = [_row(each) for each in found if each.state in OPEN or shows_all]
    listed = paginate(request, rows, lambda row: " ".join([row.id, *row.partitions, *row.groups]), _SORTS)
    return json_response(listed | {"ids": len(found)})


_SORTS: Final = {name: attrgetter(name) for name in ("id", "state", "start", "timeout_s")}


def _row(found: TransactionDescription) -> TransactionRow:
    return TransactionRow(
        found.transactional_id,
        found.state,
        found.state in OPEN,
        found.start_ms / 1000 if found.start_ms else None,
        found.timeout_ms / 1000,
        [f"{topic}[{index}]" for topic, index in found.partitions],
        found.groups,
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
    site, topic = request.app[SITE], request.match_info["topic"]
    found = await site.response_cache.get(
        f"open in {topic}", _cache_ttl_s(site), lambda: site.log.open_transactions(topic)
    )
    return json_response([_open(each) for each in found])


def _open(found: OpenTransaction) -> OpenRow:
    return OpenRow(
        found.partition,
        found.first_offset,
        found.start_ms / 1000,
        found.transactional_id,
        str(found.producer_id),
        found.epoch,
    )
