"""Consumers detect that records which they have read were lost from the log in a power failure (KIP-320)."""

import asyncio
import logging
from typing import Any

import pytest

from raftlog.broker.requests import truncation_check
from raftlog.client.consumer.core import ConsumerCore
from raftlog.config import ConsumerConfig
from raftlog.errors import LogTruncated, OffsetOutOfRange
from raftlog.net.rpc_records import FetchPartition
from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.types import Record, TopicPartition
from simulator.environment.disk import CrashMode
from tests.broker.host_kit import TOPIC, Host

INTERVAL_MS = 2000
PLACE = TopicPartition(TOPIC, 0)
NEXT = 3 + GAP_OFFSETS
"""The offset of the first record after the power cut."""


class Reader:
    """A consumer that keeps running while brokers fail and restart."""

    def __init__(self, host: Host, reset: str = "earliest") -> None:
        self.host = host
        self.core = host.cluster.run(self._open(reset), node="reader")
        self.seek(0)

    async def _open(self, reset: str) -> ConsumerCore:
        host = self.host
        client = host.client("reader")
        config = ConsumerConfig(auto_offset_reset=reset)
        core = ConsumerCore(client, config, (TOPIC,), host.loop, host.loop.call_soon)
        await core.start()
        return core

    def seek(self, offset: int) -> None:
        async def seek() -> None:
            self.core.seek(PLACE, offset)

        self.host.cluster.run(seek(), node="reader")

    def read(self, count: int) -> list[tuple[int, str]]:
        """Return the offset and the number in the value for each of the next ``count`` records."""
        return self.host.cluster.run(self._read(count), node="reader")

    async def _read(self, count: int) -> list[tuple[int, str]]:
        found: list[Record] = []
        while len(found) < count:
            found += self.core.take(count - len(found))
            await asyncio.sleep(0.01)
        return [(record.offset, record.value.split(b":")[0].decode()) for record in found]

    def close(self) -> None:
        self.host.cluster.run(self.core.close(), node="reader")


def shortened(reset: str = "earliest", **topic: Any) -> tuple[Host, Reader]:
    """Create a cluster that has lost records 3 to 7 in a power failure, and a consumer that has read them.

    Records 0 to 2 survive, and are followed by a gap in the offsets.
    """
    settings = {"flush": "interval", "flush_interval_ms": INTERVAL_MS, "unclean_leader_election": True}
    host = Host(21, topic={**settings, **topic})
    host.produce(3)
    host.loop.run_for(INTERVAL_MS / 1000 + 0.5)
    host.produce(5)
    reader = Reader(host, reset)
    assert [offset for offset, _ in reader.read(8)] == list(range(8))
    # Disable the simulator's invariant checks, because committed records are lost on purpose.
    host.loop.on_step = None
    for broker_id in list(host.cluster.brokers):
        host.cluster.cut_power(broker_id, CrashMode.NONE)
    for broker_id in host.cluster.disks:
        host.cluster.start_broker(broker_id)
    host.wait(lambda: host.leader_id is not None)
    host.wait(lambda: host.leader.machine.next_offset == NEXT)
    host.count = 3
    return host, reader


def rename(host: Host, count: int) -> None:
    """Write ``count`` records whose values differ from those of the lost ones."""
    host.produce(count, size=4001)


@pytest.mark.slow
@pytest.mark.parametrize("reset", ["earliest", "latest"])
@pytest.mark.parametrize("fresh", [1, 20], ids=["the log is shorter", "the log has grown again"])
def test_a_consumer_resumes_at_the_point_of_divergence(
    reset: str, fresh: int, caplog: pytest.LogCaptureFixture
) -> None:
    host, reader = shortened(reset)
    rename(host, fresh)
    with caplog.at_level(logging.WARNING, "raftlog"):
        found = reader.read(fresh)
    assert [offset for offset, _ in found] == list(range(NEXT, NEXT + fresh))
    assert "no longer holds the record before offset 8" in caplog.text
    rename(host, 2)
    assert [offset for offset, _ in reader.read(2)] == [NEXT + fresh, NEXT + fresh + 1]
    reader.close()
    host.close()


@pytest.mark.slow
@pytest.mark.parametrize("fresh", [1, 20], ids=["the log is shorter", "the log has grown again"])
def test_with_reset_policy_none_log_truncated_is_raised_until_a_seek(fresh: int) -> None:
    host, reader = shortened("none")
    rename(host, fresh)
    for _ in range(2):
        with pytest.raises(LogTruncated) as caught:
            reader.read(1)
        assert caught.value.offset == 3
    reader.seek(caught.value.offset)
    assert [offset for offset, _ in reader.read(fresh)] == list(range(NEXT, NEXT + fresh))
    reader.close()
    host.close()


@pytest.mark.slow
def test_a_consumer_waiting_at_a_truncated_end_is_notified_immediately() -> None:
    host, reader = shortened("none")
    with pytest.raises(LogTruncated):
        reader.read(1)
    reader.close()
    host.close()


@pytest.mark.slow
def test_resuming_from_the_offset_of_a_lost_record_skips_no_new_records() -> None:
    """A program that keeps its offsets in a database seeks to an offset without a leader epoch, so the broker
    cannot detect the truncation for it.
    """
    host, reader = shortened("none")
    reader.seek(8)
    rename(host, 10)
    assert [offset for offset, _ in reader.read(10)] == list(range(NEXT, NEXT + 10))
    reader.seek(NEXT + 11)
    with pytest.raises(OffsetOutOfRange):
        reader.read(1)
    reader.close()
    host.close()


def check(host: Host, offset: int, term: int) -> int | None:
    """Run the truncation check. Return the offset from LogTruncated, or None if the log was not truncated."""
    replica = host.leader
    wanted = FetchPartition(replica.log.spec.topic_id, 0, offset, term)

    async def ask() -> int | None:
        try:
            await truncation_check.check(replica, wanted)
        except LogTruncated as error:
            return int(error.offset)
        return None

    found = host.cluster.run(ask())
    suspect = truncation_check.may_be_truncated(replica, wanted)
    assert suspect or found is None, "may_be_truncated missed a truncation that the full check found"
    return found


def test_divergence_is_found_for_every_offset_and_term_in_memory_and_on_disk() -> None:
    """The log has records of two terms in small segments, and is checked against various consumer
    positions.
    """
    settings = {"flush": "interval", "flush_interval_ms": INTERVAL_MS, "unclean_leader_election": True}
    host = Host(24, topic=settings)
    host.produce(30)
    first = host.leader.node.term
    host.wait(host.is_equal)
    leader = host.leader_id
    assert leader is not None
    host.cluster.kill_broker(leader)
    host.wait(lambda: host.leader_id is not None)
    host.produce(30)
    second = host.leader.node.term
    assert second > first
    for flushed in (False, True):
        if flushed:
            leader = host.leader_id
            assert leader is not None
            host.loop.run_for(2 * INTERVAL_MS / 1000)  # Only synced entries are flushed.
            host.cluster.run(host.cluster.brokers[leader].store.flush(), node=f"broker-{leader}")
            log = host.leader.log
            log.tail.evict(log.flushed_index)
            assert log.term_before(30) is None, (
                "the term should be unknown without a read, because this segment holds both terms"
            )
            assert log.term_before(1) == first
            assert log.term_before(60) == second
        for offset in (1, 15, 29, 30):
            assert check(host, offset, first) is None
        for offset in (31, 45, 60, 61, 99):
            assert check(host, offset, first) == 30
            assert check(host, offset, second) == (None if offset <= 60 else 60)
        assert check(host, 20, second) == 19, (
            "a consumer that claims the second term at offset 20 should be told that its log has diverged"
        )
        assert check(host, 45, first + second) == 44
    host.close()


def test_topics_that_sync_before_acknowledging_skip_the_check() -> None:
    host = Host(23)
    host.produce(3)
    assert check(host, 3, 77) is None
    with pytest.raises(OffsetOutOfRange):
        check(host, 9, 77)
    host.close()
