"""Tests lifecycle runs: the ledger finds each anomaly and permits what the manual permits, and runs are
deterministic.
"""

from dataclasses import replace

import pytest

from simulator.checks.observed_state import Violation
from simulator.life.ledger import Entry, Ledger, Place
from simulator.life.profile import ARCHIVE_STEPS, STEPS, LifeProfile, draw_life
from simulator.run import Result, Verdict, run_once, shrink
from simulator.swarm import Profile


class Books:
    """A ledger of one topic, with a clock that advances by one second per operation."""

    def __init__(self) -> None:
        self.now = 0.0
        self.ledger = Ledger(lambda: self.now)

    def write(self, offset: int, partition: int = 0, transaction: bytes = b"") -> Entry:
        self.now += 1
        entry = self.ledger.send("t", transaction)
        self.ledger.acknowledge(entry, Place(partition, offset))
        return entry

    def find(self, *found: tuple[int, Entry]) -> None:
        self.now += 1
        self.ledger.check("t", [(Place(0, offset), entry.name) for offset, entry in found], self.now)

    def replace_topic(self) -> None:
        self.now += 1
        self.ledger.begin_deletion("t")
        self.ledger.end_deletion("t")


def test_an_acknowledged_record_has_to_stay_at_its_offset() -> None:
    books = Books()
    first, second = books.write(0), books.write(1)
    books.find((0, first), (1, second))
    with pytest.raises(Violation, match="lost write"):
        books.find((0, first))
    with pytest.raises(Violation, match="lost write"):
        books.find((0, first), (2, second))
    with pytest.raises(Violation, match="duplicate"):
        books.find((0, first), (1, second), (2, second))


def test_unacknowledged_record_must_stay_once_it_was_read() -> None:
    books = Books()
    entry = books.ledger.send("t")
    books.find()
    books.find((0, entry))
    with pytest.raises(Violation, match="lost write"):
        books.find()


def test_a_loss_may_take_only_the_newest_records_and_only_once() -> None:
    books = Books()
    old, spared, _ = books.write(0), books.write(1), books.write(2)
    books.ledger.allow_loss("t", spared.safe_s)
    with pytest.raises(Violation, match="lost write"):
        books.find()
    books.find((0, old), (1, spared))
    assert books.ledger.lost == 1
    with pytest.raises(Violation, match="lost write"):
        books.find((0, old))


def test_the_offset_of_a_lost_record_stays_taken_unless_its_partition_is_lost() -> None:
    books = Books()
    books.write(0, partition=0)
    books.write(0, partition=1)
    books.ledger.allow_loss("t", 0.0)
    books.ledger.go_back("t", 0.0, partitions=1)
    books.write(0, partition=1)
    with pytest.raises(Violation, match="offset given twice"):
        books.write(0, partition=0)


def test_recreated_topic_has_the_new_records_and_none_of_the_old() -> None:
    books = Books()
    old = books.write(0)
    books.replace_topic()
    new = books.write(0)
    books.find((0, new))
    with pytest.raises(Violation, match="lost write"):
        books.find()
    with pytest.raises(Violation, match="back from deletion"):
        books.find((0, new), (1, old))
    books.ledger.go_back("t", old.safe_s, partitions=1)  # the restored cut is older than the deletion
    books.find((0, old))


def test_transaction_must_be_atomic() -> None:
    books = Books()
    first, _ = books.write(0, transaction=b"a"), books.write(1, transaction=b"a")
    books.ledger.allow_loss("t", 0.0)
    with pytest.raises(Violation, match="torn transaction"):
        books.find((0, first))


def test_a_reader_may_end_at_an_open_transaction_and_nowhere_else() -> None:
    books = Books()
    entries = [books.write(0), books.write(1), books.ledger.send("t", b"open"), books.write(3)]
    everything = [(Place(0, offset), entry.name) for offset, entry in enumerate(entries)]
    ledger, began_s = books.ledger, books.now + 1
    assert ledger.misses("t", everything[:2], began_s)
    assert not ledger.misses("t", everything[:2] + everything[3:], began_s)
    assert ledger.held_back("t", everything[:2], everything, began_s) == everything[3:]
    assert everything[1] not in ledger.held_back("t", everything[:1], everything, began_s)
    ledger.acknowledge(entries[2], Place(0, 2))
    assert ledger.held_back("t", everything[:2], everything, began_s) == [], (
        "a committed transaction must not hold back any records"
    )


def test_seeds_produce_every_kind_of_lifecycle_run() -> None:
    lives = [life for seed in range(200) if (life := draw_life(seed))]
    assert 15 < len(lives) < 50
    assert {life.level for life in lives} == {0, 12}
    assert len({(life.has_archive, life.has_interval) for life in lives}) == 4


def only(life: LifeProfile, seed: int = 0) -> Profile:
    """Return a profile with this lifecycle run and a minimal main run."""
    return Profile(seed, brokers=1, replication=1, producers=1, values=1, fault_count=0, life=life)


def live(profile: Profile) -> Result:
    result = run_once(replace(profile, policy=replace(profile.policy, brokers=1)))
    assert result.verdict is Verdict.GOOD, "\n".join([result.text, *result.fault_log, result.stack])
    return result


@pytest.mark.slow
def test_lifecycle_run_is_deterministic_and_part_of_the_trace() -> None:
    profile = only(LifeProfile(brokers=1, steps=1, weights={"total loss": 1.0}, has_archive=True))
    first, second, without = live(profile), live(profile), live(profile.without(frozenset({0})))
    assert (first.trace, first.fault_log) == (second.trace, second.fault_log)
    assert (first.faults["total loss"], without.faults["total loss"]) == (1, 0)
    assert first.trace != without.trace


def test_failed_lifecycle_run_is_reported_with_its_minimal_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.actors.cluster.cluster_plan.can_elect", lambda logs: False)
    failed = run_once(only(LifeProfile(brokers=1, steps=2, weights={"power cut of all": 1.0})))
    assert failed.kind == (Verdict.CORRECTNESS, "start refused")
    assert "all lose their power" in failed.events
    assert len(shrink(failed, 1).profile.skip) == 1


@pytest.mark.slow
@pytest.mark.parametrize("step", [*STEPS, *ARCHIVE_STEPS])
def test_each_step_keeps_what_was_acknowledged(step: str) -> None:
    level = 12 if step == "upgrade" else 0
    life = LifeProfile(steps=2, weights={step: 1.0}, has_archive=True, level=level, trouble=1.0)
    result = live(only(life))
    assert result.faults[step]
    assert result.counts["records acknowledged in lives"] > 10
