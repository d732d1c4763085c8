"""The page Transactions: what is open, and since when."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.client.admin.transactions import OpenTransaction, TransactionDescription
from raftlog.console.listing import flag, page_of
from raftlog.console.site import SITE, Site, answer

routes = web.RouteTableDef()

OPEN: Final = frozenset({"ongoing", "prepare_commit", "prepare_abort"})


def _kept_s(site: Site) -> float:
    """Pages ask every two seconds. A large cluster is asked less often, as by the sampler."""
    return site.sampler.pause_s * 0.75


class TransactionRow(msgspec.Struct, frozen=True):
    """A transactional id."""

    id: str
    state: str
    is_open: bool
    start: float | None
    """When its transaction began, in seconds since the epoch; None: none is open."""
    timeout_s: float
    partitions: list[str]
    groups: list[str]


@routes.get("/api/transactions")
async def transactions(request: web.Request) -> web.Response:
    """One page of the transactional ids: those with an open transaction, or with ``all`` every one."""
    site, shows_all = request.app[SITE], flag(request, "all")
    found = await site.answers.get("transactions", _kept_s(site), site.log.transactions)
    rows = [_row(each) for each in found if each.state in OPEN or shows_all]
    listed = page_of(request, rows, lambda row: " ".join([row.id, *row.partitions, *row.groups]), _SORTS)
    return answer(listed | {"ids": len(found)})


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
    """A transaction beyond whose first record readers of committed records cannot read in a partition."""

    partition: int
    first_offset: int
    start: float
    id: str | None
    """None: no coordinator knows the transaction, so it hangs."""
    producer_id: str
    """A text, because JavaScript cannot hold all of these numbers."""
    epoch: int


@routes.get("/api/transactions/{topic}")
async def open_in_topic(request: web.Request) -> web.Response:
    """What holds up the readers of a topic."""
    site, topic = request.app[SITE], request.match_info["topic"]
    found = await site.answers.get(
        f"open in {topic}", _kept_s(site), lambda: site.log.open_transactions(topic)
    )
    return answer([_open(each) for each in found])


def _open(found: OpenTransaction) -> OpenRow:
    return OpenRow(
        found.partition,
        found.first_offset,
        found.start_ms / 1000,
        found.transactional_id,
        str(found.producer_id),
        found.epoch,
    )
