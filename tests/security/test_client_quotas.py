"""Tests which quota applies to a client, and how it throttles the client."""

import pytest

from raftlog.security.client_quotas import (
    BURST_S,
    FETCHED,
    LOOP_TIME,
    PAUSE_MAX_S,
    PRODUCED,
    ClientQuotas,
)
from raftlog.security.quotas import QuotaKey
from raftlog.security.users import ANONYMOUS, TRUSTED, Client

ANN = Client("User:ann", "1.2.3.4")
BOB = Client("User:bob", "1.2.3.4")
RATE = 1000.0
BY_PRECEDENCE: list[QuotaKey] = [
    ("ann", "etl"),
    ("ann", ""),
    ("ann", None),
    ("", "etl"),
    ("", ""),
    ("", None),
    (None, "etl"),
    (None, ""),
]


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def quotas_of(clock: Clock, *keys: QuotaKey, limit: str = PRODUCED) -> ClientQuotas:
    quotas = ClientQuotas(clock)
    quotas.change({key: {limit: RATE} for key in keys})
    return quotas


def exhaust(quotas: ClientQuotas, client: Client, client_id: str) -> None:
    """Use twice the allowed burst, and check that the client is throttled."""
    assert quotas.use(client, client_id, PRODUCED, 2 * RATE * BURST_S) > 0


@pytest.mark.parametrize("first", range(len(BY_PRECEDENCE)))
def test_quota_precedence_matches_kafka(first: int) -> None:
    quotas = ClientQuotas(Clock())
    quotas.change({key: {FETCHED: 1000 + n} for n, key in enumerate(BY_PRECEDENCE) if n >= first})
    assert quotas.fetch_bytes_max(ANN, "etl", 1 << 20) == BURST_S * (1000 + first)


def test_each_limit_comes_from_the_first_quota_that_sets_it() -> None:
    quotas = ClientQuotas(Clock())
    quotas.change({("ann", "etl"): {PRODUCED: 1.0}, ("ann", None): {FETCHED: 5.0}, ("", ""): {FETCHED: 6.0}})
    assert quotas.fetch_bytes_max(ANN, "etl", 100) == 5 * BURST_S
    assert quotas.fetch_bytes_max(BOB, "etl", 100) == 6 * BURST_S


def test_clients_that_match_the_same_quota_entity_share_its_budget() -> None:
    for key, shares_user, shares_id in (
        (("", None), True, False),
        ((None, ""), False, True),
        (("", ""), False, False),
    ):
        quotas = quotas_of(Clock(), key)
        exhaust(quotas, ANN, "etl")
        assert (quotas.use(ANN, "other", PRODUCED, 1) > 0) == shares_user, key
        assert (quotas.use(BOB, "etl", PRODUCED, 1) > 0) == shares_id, key


def test_default_user_quota_does_not_apply_to_cluster_programs() -> None:
    trusted = Client(TRUSTED, "1.2.3.4", is_trusted=True)
    assert quotas_of(Clock(), ("", None)).use(trusted, "etl", PRODUCED, 2 * RATE * BURST_S) == 0
    assert quotas_of(Clock(), (None, "")).use(trusted, "etl", PRODUCED, 2 * RATE * BURST_S) > 0
    assert quotas_of(Clock(), ("", None)).use(Client(ANONYMOUS, "?"), "etl", PRODUCED, 2 * RATE * BURST_S) > 0


def test_burst_is_not_throttled_and_throttle_time_is_capped() -> None:
    clock = Clock()
    quotas = quotas_of(clock, ("ann", None))
    assert quotas.use(ANN, "", PRODUCED, RATE * BURST_S) == 0
    assert quotas.use(ANN, "", PRODUCED, RATE / 2) == pytest.approx(0.5)
    assert quotas.use(ANN, "", PRODUCED, 100 * RATE) == PAUSE_MAX_S
    clock.now += PAUSE_MAX_S
    assert quotas.use(ANN, "", PRODUCED, 0) == PAUSE_MAX_S, (
        "throttle time beyond the cap should carry over to the next request"
    )
    clock.now += 100.0
    assert quotas.use(ANN, "", PRODUCED, 0) == 0


def test_fetch_size_is_limited_to_what_throttling_can_compensate() -> None:
    clock = Clock()
    quotas = quotas_of(clock, ("ann", None), limit=FETCHED)
    for seconds in (BURST_S, 1.0, 1.0):
        size = quotas.fetch_bytes_max(ANN, "", 1 << 20)
        assert size == seconds * RATE
        clock.now += quotas.use(ANN, "", FETCHED, size)
    clock.now += 5.0
    assert quotas.fetch_bytes_max(ANN, "", 1 << 20) == 5 * RATE


def test_event_loop_time_quota_is_a_percentage() -> None:
    quotas = ClientQuotas(Clock())
    quotas.change({("ann", None): {LOOP_TIME: 50.0}})
    assert quotas.use(ANN, "", LOOP_TIME, 0.5 * BURST_S) == 0
    assert quotas.use(ANN, "", LOOP_TIME, 0.1) == pytest.approx(0.2)


@pytest.mark.slow
def test_clients_that_are_gone_are_forgotten() -> None:
    clock = Clock()
    quotas = quotas_of(clock, (None, ""))
    exhaust(quotas, ANN, "greedy")
    for number in range(50_000):
        clock.now += 0.00001
        quotas.use(ANN, f"client-{number}", PRODUCED, 0)
    assert len(quotas._bucket_by_client) + len(quotas._buckets) <= 3000
    assert quotas.use(ANN, "greedy", PRODUCED, 0) > 0, (
        "a client that is still over its quota should not be forgotten"
    )


def test_without_quotas_nothing_is_throttled() -> None:
    quotas = quotas_of(Clock(), ("ann", None))
    assert quotas.is_set
    quotas.change({})
    assert not quotas.is_set
