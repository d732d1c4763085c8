"""In a replay, a partition that is far ahead in event time waits for the others, and for nothing else."""

import pytest

from raftlog import EventTime
from raftlog.processing.stateful_stage.peers import ADVANCING_S, Peers
from tests.processing.stateful_stage.state_kit import StateWorld

pytestmark = pytest.mark.slow

MINUTE = 60_000
SETTINGS = {"event_time": EventTime(0, forward=True), "batch_records": 5, "transaction_timeout_ms": 3000}


class Replay(StateWorld):
    """A stage that forwards its watermarks, and whose workers together process ``rate`` records a second."""

    def __init__(self, rate=50):
        super().__init__(partitions=2)
        self.loop.lift_limits()
        self.rate, self.minutes, self.lead, self.calls = rate, [0, 0], 0, 0

    def fill(self, partition, minutes, each, first=0):
        times = [minute * MINUTE for minute in range(first, first + minutes) for _ in range(each)]
        self.write([(b"k", b"", at) for at in times], partition=partition)

    def note(self, record):
        self.calls += 1
        if record.key == b"k":
            self.minutes[record.partition] = record.timestamp_ms // MINUTE
        self.lead = max(self.lead, self.minutes[1] - self.minutes[0])

    def launch(self, workers, **settings):
        for number in range(workers):
            self.start(self.note, f"worker-{number}", rate_limit=self.rate, **SETTINGS | settings)

    def seconds_until(self, calls):
        began = self.loop.time()
        self.loop.run_until(lambda: self.calls >= calls, 600)
        return self.loop.time() - began

    def describe(self):
        return self.ask(lambda log: log.describe_group("g"))


@pytest.mark.parametrize(("workers", "lead_max"), [(1, 12), (2, 60)])
def test_the_lead_of_a_sparse_partition_is_bounded(workers, lead_max):
    with Replay(rate=20) as world:
        world.fill(0, 200, 5)
        world.fill(1, 200, 1)
        world.launch(workers)
        world.seconds_until(1200)
        assert world.lead <= lead_max  # without alignment, it reaches 160


@pytest.mark.parametrize(("workers", "lead_max"), [(1, 12), (2, 60)])
@pytest.mark.parametrize("wrong_minute", [0, 1_000_000])
def test_a_partition_with_outliers_keeps_pace_with_the_others(workers, lead_max, wrong_minute):
    with Replay(rate=20) as world:
        world.fill(0, 200, 5)
        world.fill(1, 23, 1)
        world.write([(b"wrong", b"", wrong_minute * MINUTE)] * 2, partition=1)
        world.fill(1, 177, 1, first=23)
        world.launch(workers)
        world.seconds_until(900)
        assert world.lead <= lead_max
        assert world.minutes[1] >= world.minutes[0] - 10


@pytest.mark.parametrize("workers", [1, 2])
def test_even_partitions_take_no_longer(workers, monkeypatch):
    def seconds():
        with Replay() as world:
            for partition in range(2):
                world.fill(partition, 250, 1)
            world.launch(workers)
            return world.seconds_until(500)

    aligned = seconds()
    monkeypatch.setattr(Peers, "align", lambda *_: None)
    assert aligned <= 1.02 * seconds()


def test_a_live_partition_does_not_wait():
    with Replay() as world:
        world.fill(0, 600, 4)
        world.launch(1)
        world.loop.run_for(3)
        world.fill(1, 1, 1, now := world.loop.wall_ms() // MINUTE - 3)
        world.write(
            [(b"k", b"", world.loop.wall_ms() - 3 * MINUTE + number) for number in range(100)], partition=1
        )
        world.loop.run_for(8)
        offsets = world.describe().offsets
        assert world.minutes[1] >= now
        assert offsets[0].lag > 1000
        assert offsets[1].lag == 0


def test_a_partition_stops_waiting_for_one_whose_worker_hangs():
    with Replay(rate=20) as world:
        world.fill(0, 600, 4)
        world.fill(1, 200, 1, first=1000)
        world.launch(2, consumer={"session_timeout_ms": 60_000})
        world.loop.run_for(15)
        group = world.describe()
        assert [each.waiting_for for each in group.processor.event_time.watermarks] == [
            None,
            "in[0] to catch up",
        ]
        waiting_at = world.minutes[1]
        world.loop.pause(next(each.client_id for each in group.members if ("in", 0) in each.partitions))
        world.loop.run_for(ADVANCING_S + 3)
        assert world.minutes[1] > waiting_at


def test_a_long_wait_is_no_stall():
    with Replay(rate=2) as world:
        world.fill(0, 100, 4)
        world.fill(1, 100, 1, first=1000)
        world.launch(1)
        world.loop.run_for(100)
        group = world.describe()
        assert world.minutes[1] < 1020
        assert group.offsets[1].oldest_s > 90
        assert group.stalled_s < 10
        assert [each.is_held_back for each in group.processor.event_time.watermarks] == [False, False]
