"""An offset lookup by timestamp returns the exact record."""

from typing import Any

import pytest

from raftlog.net.rpc_records import OFFSET_LATEST, READ_UNCOMMITTED, ListOffsetsRequest, OffsetQuery
from raftlog.record.batch import Compression
from raftlog.record.codec import BatchBuilder, encode_batch
from raftlog.record.find_time import find_time
from raftlog.state.partition import SetLogStart
from tests.broker.broker_kit import World, batch
from tests.record.record_kit import foreign

TIMES = [1_000, 1_005, 1_002, 1_010, 1_010, 3_000_000]


def timed(times: list[int], compression: Compression = Compression.NONE) -> bytes:
    builder = BatchBuilder(1 << 20)
    for number, time in enumerate(times):
        builder.append(time, b"key", b"%d" % number * 50)
    return builder.build(compression)


def found(world: World, connection: Any, *times: int) -> list[tuple[int, int]]:
    queries = [OffsetQuery(world.topic_id, 0, time) for time in times]
    response, _ = world.call(connection, ListOffsetsRequest(queries, READ_UNCOMMITTED))
    assert all(answer.error is None for answer in response.answers)
    return [(answer.offset, answer.timestamp_ms) for answer in response.answers]


@pytest.mark.parametrize("kind", [Compression.NONE, Compression.LZ4, Compression.ZSTD])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_lookup_returns_the_first_record_at_or_after_the_timestamp(
    kind: Compression, is_flushed: bool
) -> None:
    with World(brokers=1) as world:
        connection = world.dial(0)
        world.written(connection, batch(b"before", timestamp_ms=900))
        world.written(connection, timed(TIMES, kind))
        if is_flushed:
            world.flush_all()
        asked = found(world, connection, 0, 901, 1_001, 1_006, 1_011, 3_000_001, OFFSET_LATEST)
        assert asked == [(0, 900), (1, 1_000), (2, 1_005), (4, 1_010), (6, 3_000_000), (7, -1), (7, -1)]


def test_records_that_were_removed_are_not_found() -> None:
    """The segment of a removed record may still exist, and so may the rest of its batch."""
    with World(brokers=1, topic_config={"retention_bytes": 0}) as world:
        connection = world.dial(0)
        for times in ([5_000, 1_000, 1_001], [1_002, 1_003], [6_000]):
            world.written(connection, timed(times))
        replica = world.replica(0)

        async def remove(until: int) -> None:
            replica._propose_command(replica.check_serving(), SetLogStart(until))

        assert found(world, connection, 1_001, 4_000) == [(0, 5_000), (0, 5_000)]
        for start, expected in ((1, [(2, 1_001), (5, 6_000)]), (4, [(4, 1_003), (5, 6_000)])):
            world.cluster.run(remove(start), node="broker-0")
            world.until(lambda start=start: replica.machine.log_start == start)  # type: ignore[misc]
            assert found(world, connection, 1_001, 4_000) == expected


@pytest.mark.slow
def test_lookups_work_in_batches_written_by_other_clients() -> None:
    for name in ("gzip", "snappy, framed"):
        assert find_time(foreign(name), 1_000) == (0, 1_000)
        assert find_time(foreign(name), 1_000, start=7) == (7, 1_000)
        assert find_time(foreign(name), 1_001) is None
    appended = bytearray(encode_batch([b"a", b"b"], None, 5))
    appended[22] |= 0x08
    assert [find_time(appended, time, 1) for time in (5, 6)] == [(1, 5), None]
