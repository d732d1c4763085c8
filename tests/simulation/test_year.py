"""The simulated year: its short form passes, and each of its checks can fail."""

import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftlog.broker.recovery.loss.loss_reports import LossReports
from raftlog.client.cluster.producer_id_pool import Identity, Lease, ProducerIdPool
from raftlog.client.producer.core import ProducerCore
from simulator.checks.observed_state import Violation
from simulator.run import Verdict, run_once
from simulator.swarm import Profile
from simulator.year import growth
from simulator.year.calendar import Visit, draw_visits
from simulator.year.census import ObjectCounter, Size
from simulator.year.growth import MayGrow, check_growth, is_growing
from simulator.year.incidents import INCIDENTS
from simulator.year.profile import SHORT, YearProfile
from simulator.year.results import Results
from simulator.year.workloads.catalogue import WORKLOADS
from simulator.year.workloads.workload import Workload


@pytest.mark.slow
def test_the_short_form_passes() -> None:
    command = [sys.executable, "-m", "simulator.year", "--short"]
    ended = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert all(name in ended.stdout for name in SHORT.incidents)


@pytest.mark.slow
def test_a_seed_repeats_its_year() -> None:
    profile = Profile(3, year=YearProfile(months=1, workloads=("queues", "deployments", "kafka")))
    first, second = run_once(profile), run_once(profile)
    assert (first.verdict, first.text) == (Verdict.GOOD, "")
    assert (first.steps, first.trace) == (second.steps, second.trace)


@pytest.mark.slow
def test_the_garbage_collector_closes_no_producer_of_a_killed_process(monkeypatch) -> None:
    monkeypatch.setattr("simulator.year.workloads.bounded_reads._ENDINGS", ("abandon",))
    closed = []
    monkeypatch.setattr(ProducerCore, "leave_soon", lambda core: closed.append(core.about()))
    result = run_once(Profile(1, year=YearProfile(months=1, workloads=("once", "bounded", "transactions"))))
    assert (result.verdict, closed) == (Verdict.GOOD, [])


@pytest.mark.slow
def test_the_clock_leaps_only_when_restarted_processors_have_read_their_input() -> None:
    year = YearProfile(months=1, workloads=("aggregates", "regrouping"), incidents=("programs crash",))
    result = run_once(Profile(1, year=year))
    assert result.faults["programs crash"]
    assert (result.verdict, result.text) == (Verdict.GOOD, "")


@pytest.mark.slow
@pytest.mark.parametrize("is_removed", [True, False])
def test_a_consent_must_be_gone_by_the_second_visit_after_its_record_expired(monkeypatch, is_removed) -> None:
    monkeypatch.setattr("simulator.year.run.draw_visits", lambda *_: [Visit(1), Visit(20), Visit(30)])
    if not is_removed:
        monkeypatch.setattr(LossReports, "_is_recheck_due", lambda *_: False)
    result = run_once(Profile(0, year=YearProfile(workloads=("damage",))))
    if is_removed:
        assert (result.verdict, result.text) == (Verdict.GOOD, "")
    else:
        assert result.text.endswith("have outlived their records (on day 30)")


class Broken(Workload):
    name = "broken"

    def set_up(self, stack) -> None:
        self.site.create_topic("topic")

    async def feed(self) -> None:
        await (await self.producer.send("topic", b"value"))


class Dies(Broken):
    def set_up(self, stack) -> None:
        super().set_up(stack)
        self.site.add_program("reader", lambda log: log.describe_topic("no-such-topic"))


class NeverCommits(Broken):
    """Leaves a group behind, which ``health`` reports after a day."""

    def set_up(self, stack) -> None:
        super().set_up(stack)
        self.site.run(self.writer, self.log.commit_offsets("abandoned", {("topic", 0): 0}))


class LosesResults(Broken):
    def set_up(self, stack) -> None:
        super().set_up(stack)
        self.add_outputs("copies").expect(b"value")


@pytest.mark.quick_cases("Dies-client died: reader ended with UnknownTopic")
@pytest.mark.parametrize(
    ("workload", "text"),
    [
        (Dies, "client died: reader ended with UnknownTopic"),
        (NeverCommits, "health: nothing explains the 'stalled' problem: group abandoned"),
        (LosesResults, "missing result: copies lacks 1 results"),
    ],
)
def test_a_broken_workload_fails_the_year(monkeypatch: pytest.MonkeyPatch, workload, text: str) -> None:
    monkeypatch.setitem(WORKLOADS, "broken", workload)
    monkeypatch.setattr("simulator.year.site.PATIENCE_S", 5.0)
    result = run_once(Profile(0, year=YearProfile(1, workloads=("broken",), incidents=("none",))))
    assert result.verdict is Verdict.CORRECTNESS
    assert result.text.startswith(text)


# -- the calendar --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("profile", [YearProfile(), SHORT], ids=["whole", "short"])
def test_every_month_has_quiet_weeks_and_ends_without_an_incident(profile: YearProfile) -> None:
    for seed in range(50):
        visits = draw_visits(seed, profile, INCIDENTS)
        days = [each.day for each in visits]
        assert days == sorted(set(days))
        last_busy_day, lasting = 0, 0
        for each in visits:
            last_busy_day = each.day if each.is_busy else last_busy_day
            lasting += (each.begins is not None) - each.is_recovery
            assert lasting == 0 or (lasting == 1 and each.brief is None)
            if each.has_census:
                assert not lasting
                assert each.day - last_busy_day > 7
        assert sum(each.has_census for each in visits) == profile.months


def test_a_whole_year_has_every_incident() -> None:
    for seed in range(50):
        visits = draw_visits(seed, YearProfile(), INCIDENTS)
        assert {each.brief or each.begins for each in visits} == {*INCIDENTS, None}


# -- results -------------------------------------------------------------------------------------------------


def results_of(semantics="exactly-once", *, is_disturbed=False):
    site, failures = SimpleNamespace(now_ms=100, is_disturbed=is_disturbed, away=set()), []
    return Results("copies", site, ["worker"], semantics, failures.append), site, failures


@pytest.mark.parametrize("is_disturbed", [False, True])
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once", "at-most-once"])
def test_only_weak_semantics_in_an_incident_excuse_a_repetition_or_a_loss(semantics, is_disturbed) -> None:
    results, _, failures = results_of(semantics, is_disturbed=is_disturbed)
    results.expect("repeated")
    results.expect("lost")
    results.arrive("repeated")
    results.arrive("repeated")
    assert (not failures) == (is_disturbed and semantics == "at-least-once")
    assert (not list(results.missing())) == (is_disturbed and semantics == "at-most-once")


def test_an_unexpected_or_early_result_is_a_violation() -> None:
    results, _, failures = results_of()
    results.expect("timer", due_ms=101)
    results.arrive("other")
    results.arrive("timer")
    assert [str(each).partition(":")[0] for each in failures] == ["wrong result", "early result"]


def test_a_result_is_missing_once_it_is_due_and_its_program_runs() -> None:
    results, site, _ = results_of()
    results.expect("timer", due_ms=200)
    assert not list(results.missing())
    assert list(results.missing(is_final=True))
    site.now_ms = 200
    assert list(results.missing())
    site.away.add("worker")
    assert not list(results.missing())


# -- growth --------------------------------------------------------------------------------------------------


def test_the_census_counts_nested_items_for_the_attribute_that_holds_them() -> None:
    pool, sizes = ProducerIdPool(), Counter()
    for _ in range(2):
        lease = Lease(Identity(1, 0), 0.0)
        lease.sequences.update({(b"a", 0): [1, 2, 3], (b"b", 0): []})
        pool.give_back(lease)
    ObjectCounter(sizes).count("process", "", [lambda: pool])
    assert {size.what: count for size, count in sizes.items()} == {
        "ProducerIdPool": 1,
        "ProducerIdPool._free": 2,
        "Lease": 2,
        "Lease.sequences": 2 * (2 + 3),
    }


@pytest.mark.parametrize(
    ("series", "grows"),
    [
        ([4, 6, 8, 10, 12, 14, 16, 18, 20, 22], True),
        ([100, 130, 110, 150, 140, 170, 160, 200, 180, 210], True),
        ([10, 20, 30, 40, 40, 40, 40, 40, 40, 40], False),
        ([10, 20, 30, 10, 20, 30, 10, 20, 30, 40], False),
        ([0, 0, 0, 6, 12, 21, 30, 12, 21, 30], False),
        ([1000, 1001, 1002, 1005, 1008, 1009, 1010, 1011, 1013, 1014], False),
    ],
    ids=["leak", "leak with noise", "limit", "sawtooth", "new leader", "longer numbers"],
)
def test_growth_is_told_from_fluctuation(series: list[int], grows: bool) -> None:
    assert is_growing(series) == grows


def test_a_size_that_appears_during_the_year_is_judged_from_then_on() -> None:
    assert is_growing([0, 0, 0, 2, 4, 6, 8, 10, 12, 14])
    assert is_growing([0, 0, 0, 42, 45, 48, 51, 54, 57, 60])
    assert not is_growing([0, 0, 0, 42, 42, 42, 42, 44, 44, 44])
    assert not is_growing([0, 0, 0, 31, 53, 56, 59, 78, 74, 67])
    assert not is_growing([0] * 10)


def test_a_size_may_grow_only_if_it_is_listed_and_within_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    censuses = [Counter({Size("broker-0", "events", "Cache.items"): 10 * month}) for month in range(10)]
    for entry in (
        MayGrow("Other.*", "reason"),
        MayGrow("Cache.*", "reason", topic="orders"),
        MayGrow("Cache.*", "reason", limit=89),
    ):
        monkeypatch.setattr(growth, "MAY_GROW", [entry])
        with pytest.raises(Violation, match=r"Cache.items of events in broker-0: \[0, 10"):
            check_growth(censuses)
    monkeypatch.setattr(growth, "MAY_GROW", [MayGrow("Cache.*", "reason", limit=90)])
    check_growth(censuses)
