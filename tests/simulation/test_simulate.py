"""The command ``python -m simulator``: verdicts, exit codes, shrinking, coverage of faults, and planted
bugs."""

import contextlib
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from simulator import run, simulate
from simulator.planted import catalogue, runner
from simulator.planted.catalogue import MUTATIONS, PatchFailed, check_applies, patched_source
from simulator.planted.mutation import Mutation
from simulator.planted.planting import Failure
from simulator.run import Result, Verdict, run_once, shrink
from simulator.swarm import CLOCK_FAULTS, ELASTIC_FAULTS, FAULTS, ISOLATED_LEADER, Profile, draw
from simulator.workloads.pipeline_profile import CLIENT_FAULTS
from simulator.workloads.workload import Workload


def rich(profile: Profile, verdict: Verdict = Verdict.GOOD, text: str = "") -> Result:
    """Return a result in which every kind of fault and event has occurred."""
    result = Result(profile, verdict, text)
    result.faults = Counter(
        dict.fromkeys(
            (*FAULTS, *CLIENT_FAULTS, *ELASTIC_FAULTS, *CLOCK_FAULTS, *ISOLATED_LEADER, *simulate.REPLACED), 1
        )
    )
    result.counts = Counter(dict.fromkeys(simulate.EVENTS_EXPECTED, 1))
    return result


def fake(monkeypatch: pytest.MonkeyPatch, answer: Callable[[Profile], Result]) -> None:
    monkeypatch.setattr(simulate, "run_once", answer)
    monkeypatch.setattr(run, "run_once", answer)


@pytest.mark.parametrize(
    ("verdict", "code"),
    [(Verdict.GOOD, 0), (Verdict.CRASH, 3), (Verdict.LIVENESS, 4), (Verdict.CORRECTNESS, 5)],
)
def test_each_verdict_has_its_own_exit_code(
    verdict: Verdict, code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake(monkeypatch, lambda profile: rich(profile, verdict if profile.seed == 7 else Verdict.GOOD, "why"))
    assert simulate.main(["--seed", "5", "--seeds", "4", "--no-shrink"]) == code
    said = capsys.readouterr().out
    assert ("seed 7: " in said) == bool(code)
    assert "--seed 7 --seeds 1 --trace" in said or not code


def test_the_worst_verdict_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    verdicts = [Verdict.LIVENESS, Verdict.CORRECTNESS, Verdict.CRASH]
    fake(monkeypatch, lambda profile: rich(profile, verdicts[profile.seed]))
    assert simulate.main(["--seeds", "3", "--no-shrink"]) == 5


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["blackout", "truncations"])
def test_fault_that_never_occurs_in_fifty_seeds_is_a_failure(
    missing: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answer(profile: Profile) -> Result:
        result = rich(profile)
        result.faults.pop(missing, None)
        result.counts.pop(missing, None)
        return result

    fake(monkeypatch, answer)
    assert simulate.main(["--seeds", "49"]) == 0, "coverage should not be checked with fewer than 50 seeds"
    assert simulate.main(["--seeds", "50"]) == 6
    assert f"never happened: {missing}" in capsys.readouterr().out


def test_saved_counts_of_several_commands_are_checked_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answer(profile: Profile) -> Result:
        result = rich(profile)
        if profile.seed != 2:
            del result.faults["blackout"], result.counts["truncations"]
        return result

    fake(monkeypatch, answer)
    monkeypatch.setattr(simulate, "COVERAGE_SEEDS_MIN", 2)
    files = [str(tmp_path / str(seed)) for seed in range(3)]
    for seed, file in enumerate(files):
        assert simulate.main(["--seed", str(seed), "--save-counts", file]) == 0
    assert simulate.main(["--check-counts", *files]) == 0
    assert simulate.main(["--check-counts", *files[:2]]) == 6
    assert "never happened: blackout\nnever happened: truncations\n" in capsys.readouterr().out


def test_nondeterministic_run_is_a_failure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    traces: Iterator[int] = count()

    def answer(profile: Profile) -> Result:
        result = rich(profile)
        result.trace = next(traces)
        return result

    fake(monkeypatch, answer)
    assert simulate.main(["--seeds", "2"]) == 6
    assert "seed 0 did not repeat its run" in capsys.readouterr().out


@pytest.mark.slow
def test_seed_gives_the_same_run_in_every_process() -> None:
    def said(jobs: str) -> list[str]:
        command = [sys.executable, "-m", "simulator", "--seed", "5", "--seeds", "2", "--trace"]
        done = subprocess.run([*command, "--jobs", jobs], capture_output=True, text=True, check=True)
        return [line for line in done.stdout.splitlines() if "CPU-seconds" not in line]

    assert len(said("1")) > 50
    assert said("2") == said("1")


def test_shrinking_keeps_only_the_necessary_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    tried = []

    def answer(profile: Profile) -> Result:
        tried.append(profile.skip)
        if profile.skip & {3, 7}:
            return rich(profile)
        return rich(profile, Verdict.CORRECTNESS, "lost write: some other value")

    fake(monkeypatch, answer)
    profile = Profile(0, fault_count=12)
    best = shrink(rich(profile, Verdict.CORRECTNESS, "lost write: a value"))
    assert set(range(12)) - best.profile.skip == {3, 7}
    assert len(tried) <= run.SHRINK_RUNS_MAX


@pytest.mark.slow
def test_a_good_run_shows_its_trace_too(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert simulate.main(["--seed", "35", "--trace"]) == 0
    assert "is leader in term" in capsys.readouterr().out


def test_failure_is_reported_with_its_last_events(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answer(profile: Profile) -> Result:
        result = rich(profile, Verdict.CORRECTNESS, "lost write: a value")
        result.events = "\n".join(["head", *(f"event {number}." for number in range(100))])
        result.stack = "the stack"
        return result

    fake(monkeypatch, answer)
    simulate.main(["--seed", "5"])
    said = capsys.readouterr().out
    assert "head\nevent 60.\n" in said
    assert "event 99." in said
    simulate.main(["--seed", "5", "--trace"])
    said = capsys.readouterr().out
    assert "head\nevent 0.\n" in said
    assert "the stack" in said


def test_different_failure_is_not_mistaken_for_the_same_one(monkeypatch: pytest.MonkeyPatch) -> None:
    fake(monkeypatch, lambda profile: rich(profile, Verdict.LIVENESS, "NoProgress: none"))
    best = shrink(rich(Profile(0), Verdict.CORRECTNESS, "lost write: a value"))
    assert best.profile.skip == frozenset()


def test_a_seed_determines_one_profile_and_seeds_differ() -> None:
    assert draw(3) == draw(3)
    profiles = [draw(seed) for seed in range(60)]
    assert {profile.brokers for profile in profiles} == {1, 3, 4, 5, 12, 30}
    assert {True, False} == {profile.liveness for profile in profiles}
    assert all(any(kind in profile.weights for profile in profiles) for kind in FAULTS)


def test_a_failure_comes_with_its_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.raft.leader.quorum_index", lambda _conf, match: max(match.values()))
    result = run_once(draw(0))
    assert result.verdict is Verdict.CORRECTNESS
    assert result.text.startswith("durable before acknowledged")
    head, *lines = result.events.splitlines()
    assert "broker 0" in head
    assert any("is leader in term 1" in line for line in lines)
    assert "Violation" in result.stack


def test_endless_run_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run here never returns to the event loop, and catches every ``Exception``."""

    def turn(_workload: Workload) -> None:
        while True:
            with contextlib.suppress(Exception):
                while True:
                    pass

    monkeypatch.setattr(Workload, "run", turn)
    monkeypatch.setattr(run, "CPU_SECONDS_MAX", 0.2)
    result = run_once(draw(0))
    assert result.kind == (Verdict.LIVENESS, "CpuTimeExceeded")


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda each: each.name)
def test_every_mutation_applies(mutation: Mutation) -> None:
    check_applies(mutation)


def test_planted_bugs_use_only_attributes_that_exist() -> None:
    """After a rename, a planted bug would raise AttributeError, and would wrongly count as found."""
    root, attribute = Path(simulate.__file__).parents[1], re.compile(r"\.([a-zA-Z_]\w*)")
    files = [*root.glob("raftlog/**/*.py"), *root.glob("simulator/**/*.py")]
    source = "".join(each.read_text() for each in files if each.parent.name != "planted")
    used = {name for mutation in MUTATIONS for name in attribute.findall(mutation.new)}
    assert used - set(attribute.findall(source)) == set()


def test_planted_bugs_have_different_names() -> None:
    assert len({mutation.name for mutation in MUTATIONS}) == len(MUTATIONS) >= 20


@pytest.mark.parametrize("source", ["x = 1\n", "gone = 1\ngone = 1\n"])
def test_a_mutation_that_no_longer_applies_is_an_error(source: str) -> None:
    with pytest.raises(PatchFailed, match=r"found [02] times"):
        patched_source(Mutation("m", "raftlog.errors", "gone", "x"), source)


@pytest.fixture
def notes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Redirect the file of saved outcomes to a temporary folder, next to empty source packages."""
    for package in runner.PACKAGES:
        (tmp_path / package).mkdir()
    monkeypatch.setattr(runner, "NOTES", tmp_path / "notes")
    return tmp_path / "notes"


@pytest.mark.slow
@pytest.mark.usefixtures("notes")
def test_a_planted_bug_is_found_in_a_process_of_its_own(capsys: pytest.CaptureFixture[str]) -> None:
    """The runner also checks that the same run passes without the bug."""
    assert runner.run_all(2, "an entry is committed when one replica has it") == []
    assert "correctness: durable before acknowledged" in capsys.readouterr().out


def test_unknown_planted_bug_name_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(PatchFailed, match="no planted bug"):
        runner.run_all(1, "no such bug")
    with pytest.raises(SystemExit):
        simulate.main(["--like", "no such bug"])
    assert "there is no planted bug 'no such bug'" in capsys.readouterr().err


class Planted:
    """Fakes two planted bugs with the same faults and settings. No bug is really planted, and no simulation
    runs.

    Attributes:
        found_by: the seeds that find each bug.
        failing: the seeds that also fail without a bug.
        interrupted: the seed at which the command is interrupted.
        tried: the seeds that were tried for each bug, in this order.
        ran: the seeds that ran without a bug.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.found_by: dict[str, set[int]] = {"a": {2}, "b": {5}}
        self.failing: set[int] = set()
        self.interrupted = -1
        self.tried: dict[str, list[int]] = {"a": [], "b": []}
        self.ran: list[int] = []
        runner.write_kept({})
        bugs = [Mutation(name, "raftlog.raft.quorum", "return count // 2 + 1", "return 1") for name in "ab"]
        monkeypatch.setattr(catalogue, "MUTATIONS", bugs)
        monkeypatch.setattr(runner, "plant", self._plant)
        monkeypatch.setattr(runner, "run_once", self._without)
        monkeypatch.setattr(runner, "worker_pool", ThreadPoolExecutor)  # threads see the patches above

    def _plant(self, mutation: Mutation, seed: int) -> Failure | None:
        if seed == self.interrupted:
            raise KeyboardInterrupt
        self.tried[mutation.name].append(seed)
        return Failure("crash", "found") if seed in self.found_by[mutation.name] else None

    def _without(self, profile: Profile) -> Result:
        self.ran.append(profile.seed)
        return rich(profile, Verdict.CRASH if profile.seed in self.failing else Verdict.GOOD, "why")


@pytest.fixture
def planted(monkeypatch: pytest.MonkeyPatch, notes: Path) -> Planted:
    monkeypatch.setattr(runner, "KEPT_SEEDS", notes.with_name("kept.json"))
    return Planted(monkeypatch)


def test_after_a_planted_bug_that_is_not_found_the_others_are_tried(
    planted: Planted, capsys: pytest.CaptureFixture[str]
) -> None:
    planted.found_by = {"a": set(), "b": {5}}
    assert simulate.main(["--mutations", "--seeds", "6"]) == 7
    said = capsys.readouterr().out
    assert "NOT FOUND   a" in said
    assert "seed   5    b: crash: found" in said
    assert "1 of 2 planted bugs were found" in said


@pytest.mark.parametrize(("part", "bug"), [("1/2", "a"), ("2/2", "b")])
def test_a_part_of_the_catalogue_plants_only_its_own_bugs(planted: Planted, part: str, bug: str) -> None:
    assert simulate.main(["--mutations", "--seeds", "6", "--part", part]) == 0
    assert [name for name, seeds in planted.tried.items() if seeds] == [bug]


def test_the_search_for_a_bug_ends(
    planted: Planted, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "SEARCH_S", 0.0)
    assert simulate.main(["--mutations", "--seeds", "6"]) == 7
    assert planted.tried == {"a": [], "b": []}
    assert "0 of 2 planted bugs were found" in capsys.readouterr().out


def test_rare_bug_does_not_delay_the_others(
    planted: Planted, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    planted.found_by = {"a": {9}, "b": {1}}
    clock = SimpleNamespace(monotonic=lambda: 10.0 * sum(map(len, planted.tried.values())))
    monkeypatch.setattr(runner, "time", clock)
    assert simulate.main(["--mutations", "--seeds", "10"]) == 0
    said = capsys.readouterr().out
    assert said.index("b: crash") < said.index("a: crash")
    assert planted.tried["a"] == list(range(10)), "each seed should be tried once, in order"


def test_a_bug_whose_source_has_changed_does_not_keep_others_from_being_tried(
    planted: Planted, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    gone = Mutation("gone", "raftlog.raft.quorum", "was never there", "")
    monkeypatch.setattr(catalogue, "MUTATIONS", [gone, *catalogue.MUTATIONS])
    assert simulate.main(["--mutations", "--seeds", "6"]) == 7
    said = capsys.readouterr().out
    assert "DOES NOT APPLY  'gone': found 0 times in raftlog.raft.quorum" in said
    assert "2 of 3 planted bugs were found" in said


def test_a_seed_that_fails_without_the_planted_bug_proves_nothing(
    planted: Planted, capsys: pytest.CaptureFixture[str]
) -> None:
    """Seed 3 fails even without the bug, so it must not be saved. The command must exit with an error,
    although seed 5 detects the bug.
    """
    planted.found_by["b"] = {3, 5}
    planted.failing = {3}
    assert simulate.main(["--mutations", "--seeds", "6", "--keep"]) == 7
    said = capsys.readouterr().out
    assert "seed   3    FAILS WITHOUT A BUG: crash: why" in said
    assert "repeat with: python -m simulator --like b --seed 3 --trace" in said
    assert runner.read_kept() == {"a": 2, "b": 5}


@pytest.mark.slow
def test_the_seed_that_found_a_bug_is_kept_and_tried_first(
    planted: Planted, capsys: pytest.CaptureFixture[str]
) -> None:
    assert simulate.main(["--mutations", "--seeds", "6"]) == 0
    assert planted.tried["b"] == [2, 0, 1, 3, 4, 5], (
        "the seed that found a bug with the same settings should be tried first"
    )
    assert "--keep" in capsys.readouterr().out
    assert runner.read_kept() == {}, "seeds should not be saved without --keep"
    assert simulate.main(["--mutations", "--seeds", "6", "--keep"]) == 0
    planted.tried, planted.ran = {"a": [], "b": []}, []
    assert simulate.main(["--mutations", "--seeds", "4"]) == 0
    assert "--keep" not in capsys.readouterr().out.splitlines()[-1]
    assert planted.tried == {"a": [2], "b": [5]}
    assert planted.ran == [2, 5]


def test_when_the_code_has_changed_another_seed_is_found(
    planted: Planted, capsys: pytest.CaptureFixture[str]
) -> None:
    runner.write_kept({"a": 4, "b": 5})
    assert simulate.main(["--mutations", "--seeds", "6"]) == 0
    assert "seed   2    a: crash: found (kept is 4: --keep)" in capsys.readouterr().out
    assert planted.tried["a"] == [4, 5, 0, 1, 2]


def test_interrupted_search_resumes_where_it_stopped(planted: Planted, notes: Path) -> None:
    planted.interrupted = 4
    assert simulate.main(["--mutations", "--seeds", "6"]) == 130
    planted.interrupted = -1
    assert planted.tried == {"a": [0, 1, 2], "b": [2, 0, 1, 3]}
    assert simulate.main(["--mutations", "--seeds", "6"]) == 0
    assert planted.tried == {"a": [0, 1, 2], "b": [2, 0, 1, 3, 4, 5]}
    assert planted.ran == [2, 5]
    assert not notes.exists(), "a completed command should delete its saved outcomes"


def test_search_restarts_after_a_source_change(planted: Planted, notes: Path) -> None:
    planted.interrupted = 4
    assert simulate.main(["--mutations", "--seeds", "6"]) == 130
    planted.interrupted = -1
    (notes.parent / "raftlog" / "changed.py").write_text("")
    assert simulate.main(["--mutations", "--seeds", "6"]) == 0
    assert planted.tried["a"] == [0, 1, 2, 0, 1, 2]


def test_kept_seeds_belong_to_existing_planted_bugs() -> None:
    """If this fails after a bug was renamed, run ``python -m simulator --mutations --keep`` to save the seeds
    again."""
    assert runner.read_kept().keys() <= {mutation.name for mutation in MUTATIONS}


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda each: each.name)
def test_controller_of_a_customized_run_targets_the_actual_broker_count(mutation: Mutation) -> None:
    """If the policy's broker count differed from the cluster's, the controller would never become idle, and
    the run would fail even without the planted bug.
    """
    profile = catalogue.shaped(mutation, draw(2))
    assert profile.policy.brokers == profile.brokers


def test_ctrl_c_ends_the_command_without_a_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_: Profile) -> Result:
        raise KeyboardInterrupt

    monkeypatch.setattr(simulate, "run_once", interrupted)
    assert simulate.main(["--seed", "1"]) == 130


def test_a_mistyped_list_of_faults_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        simulate.main(["--skip", "1;4"])
    assert "'1;4' is not a list of numbers like 1,4,5" in capsys.readouterr().err
