"""Tests that ``make test-all`` covers everything, and resumes correctly."""

from __future__ import annotations

import re
import signal
import subprocess
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
from earlier_code import code_of

from tools.all_tests import pieces as pieces_module
from tools.all_tests import pytest_parts
from tools.all_tests.dependencies import imported_test_files
from tools.all_tests.pieces import Settings, estimate_tests, list_pieces, list_release_pieces
from tools.all_tests.release_record import ReleaseRecord
from tools.all_tests.results import FOLDER, RELEASE_RECORD, ROOT, Files, Piece, read_tree
from tools.all_tests.runner import Runner
from tools.release.checkout import ReleaseError
from tools.release.tagging import tag_earlier_releases

SETTINGS = Settings(
    ray=True, jepsen=True, kubernetes=True, machines=True, seeds=60, seed=1, minutes="15", inputs=10
)
ESTIMATES = {
    "unit": {"tests/broker/test_a.py": 300, "tests/broker/queues/test_b.py": 300, "tests/test_c.py": 1},
    "ray": {"tests/ray/test_d.py": 40, "tests/platform/test_autoscaler.py": 200},
}


def git(root: Path, *arguments: str) -> str:
    options = ["-c", "user.name=Ann", "-c", "user.email=ann@example.org", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", *options, *arguments], cwd=root, text=True).strip()


def commit(root: Path, source: str) -> str:
    (root / "source.py").write_text(source)
    git(root, "add", "--all")
    git(root, "commit", "--quiet", "--message", source)
    return git(root, "rev-parse", "--short", "HEAD")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    git(tmp_path, "init", "--quiet")
    (tmp_path / ".gitignore").write_text("build/\n")
    commit(tmp_path, "first")
    return tmp_path


def piece(name: str, script: str = "true") -> Piece:
    return Piece(name, ("sh", "-c", f"echo {name} >> build/ran; {script}"))


def run(root: Path, pieces: list[Piece], *, keep: bool = False) -> tuple[int, list[str]]:
    """Run these pieces (steps of ``make test-all``). Return the exit code and the names of those that ran."""
    (root / "build").mkdir(exist_ok=True)
    (root / "build/ran").write_text("")
    return Runner(root, keep=keep).run(pieces), (root / "build/ran").read_text().split()


def test_a_failure_does_not_stop_the_run_and_is_the_only_piece_repeated(root: Path, capsys) -> None:
    pieces = [piece("a"), piece("b", "echo the reason; test -e build/fixed"), piece("c")]
    assert run(root, pieces) == (1, ["a", "b", "c"])
    printed = capsys.readouterr().out
    assert "the reason" in printed
    assert re.search(r"b  FAILED .* see build/test-all/b.log", printed)
    assert "2 passed, 1 failed, 0 not run" in printed
    (root / "build/fixed").touch()
    assert run(root, pieces) == (0, ["b"])
    assert run(root, pieces) == (0, [])


@pytest.mark.parametrize(
    ("name", "value"),
    [("MAKEFLAGS", "i"), ("MAKEFLAGS", "-- PART=1/2"), ("ARGS", "-k good"), ("PYTEST_ADDOPTS", "-k good")],
)
def test_the_callers_options_cannot_hide_a_failure(root: Path, monkeypatch, name: str, value: str) -> None:
    # This target fails unless an option narrows it, or tells make to ignore errors.
    (root / "Makefile").write_text('PART := 1/1\nunit:\n\ttest "$(PART)$(ARGS)$$PYTEST_ADDOPTS" != 1/1\n')
    monkeypatch.setenv(name, value)
    assert subprocess.run(["make", "unit"], cwd=root, check=False).returncode == 0
    assert run(root, [piece("a", "make unit")]) == (1, ["a"])


@pytest.mark.parametrize(
    "source",
    [
        "from tests.a.test_b import kit\nimport tests.a.test_c",
        "from tests.a import kit, test_b, test_c\ndef test_d(): ...",
        "from tests.a import (\n    test_b,\n    test_c as c,\n)\ndef test_d(): ...",
    ],
)
def test_each_form_of_importing_a_test_file_is_found(source: str) -> None:
    assert imported_test_files(source) == {"tests/a/test_b.py", "tests/a/test_c.py"}


def test_an_interrupted_run_continues_with_the_piece_that_was_running(root: Path, capsys) -> None:
    # On its first run, this command blocks until the runner forwards the interrupt to it. Later runs succeed.
    interrupt = "test -e build/once || { touch build/once; exec tail -f /dev/null; }"
    pieces = [piece("a"), piece("b", "false"), piece("c", interrupt), piece("d")]
    wait = subprocess.Popen.wait
    interrupted = []

    def wait_or_interrupt(process, timeout=None):
        if process.args == pieces[2].command and not interrupted:
            while not (root / "build/once").exists():
                assert process.poll() is None
            interrupted.append(process)
            raise KeyboardInterrupt
        return wait(process, timeout)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "wait", wait_or_interrupt)
        assert run(root, pieces) == (130, ["a", "b", "c"])
    assert interrupted[0].returncode in (-signal.SIGINT, 130)
    assert "1 passed, 1 failed, 2 not run" in capsys.readouterr().out
    assert run(root, pieces) == (1, ["c", "d", "b"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["source.py", "untracked.py"])
def test_a_changed_file_starts_the_run_again(root: Path, name: str) -> None:
    assert run(root, [piece("a")]) == (0, ["a"])
    (root / name).write_text("changed")
    assert run(root, [piece("a")]) == (0, ["a"])
    git(root, "add", "--all")
    git(root, "commit", "--quiet", "--message", "The same files")
    assert run(root, [piece("a")]) == (0, [])


@pytest.mark.slow
def test_a_piece_with_other_settings_is_run_again(root: Path) -> None:
    assert run(root, [piece("a", "true MINUTES=1")]) == (0, ["a"])
    assert run(root, [piece("a", "true MINUTES=15")]) == (0, ["a"])


@pytest.mark.slow
def test_kept_pieces_are_listed_with_their_commits(root: Path, capsys) -> None:
    first = git(root, "rev-parse", "--short", "HEAD")
    pieces = [piece("a"), piece("b", "grep second source.py")]
    assert run(root, pieces) == (1, ["a", "b"])
    second = commit(root, "second")
    assert run(root, pieces, keep=True) == (0, ["b"])
    printed = capsys.readouterr().out
    assert re.search(rf"a  passed .* on {first} \(kept.*\nb  passed .* on {second}\n", printed)
    assert "2 passed (1 of them on other files" in printed
    assert run(root, pieces) == (0, ["a"])


def test_a_piece_does_not_count_if_the_files_change_while_it_runs(root: Path) -> None:
    assert run(root, [piece("a", "echo more >> source.py")]) == (1, ["a"])


@pytest.mark.slow
def test_a_piece_waits_for_the_pieces_that_it_needs(root: Path) -> None:
    first = piece("a", "test -e build/fixed")
    pieces = [first, replace(piece("b"), needs=(first,))]
    assert run(root, pieces) == (1, ["a"])
    (root / "build/fixed").touch()
    assert run(root, pieces) == (0, ["a", "b"])


def test_files_outside_git_have_a_digest_too(tmp_path: Path) -> None:
    assert run(tmp_path, [piece("a")]) == (0, ["a"])
    before = read_tree(tmp_path)
    (tmp_path / "source.py").write_text("new")
    assert read_tree(tmp_path) != before


def test_two_commands_can_collect_the_tests_at_the_same_time(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / FOLDER).mkdir(parents=True)
    (tmp_path / FOLDER / "estimates-outdated.json").write_text("{}")
    drafts, results = [], []

    def collect(command, **options):
        [draft] = [each.partition("=")[2] for each in command if each.startswith("--write-estimates=")]
        Path(draft).write_text('{"unit": {}, "ray": {}}')
        drafts.append(draft)
        if len(drafts) == 1:
            results.append(estimate_tests("tree"))
        return SimpleNamespace(returncode=0)

    monkeypatch.setattr(pieces_module, "ROOT", tmp_path)
    monkeypatch.setattr(pieces_module, "subprocess", SimpleNamespace(run=collect))
    results.append(estimate_tests("tree"))
    results.append(estimate_tests("tree"))
    assert results == [{"unit": {}, "ray": {}}] * 3
    assert len(drafts) == 2
    assert [each.name for each in (tmp_path / FOLDER).iterdir()] == ["estimates-tree.json"]


def test_the_pieces_cover_all_folders_and_seeds_with_targets_that_exist() -> None:
    pieces = list_pieces(SETTINGS, ESTIMATES)
    commands = {each.name: " ".join(each.command) for each in pieces}
    assert len(commands) == len(pieces)
    assert [each for each in commands.values() if "TESTS=" in each and "earlier" not in each] == [
        "make unit TESTS=tests/broker PART=1/2",
        "make unit TESTS=tests/broker PART=2/2",
        "make unit TESTS=tests/test_*.py",
        "make ray-tests TESTS=tests/ray",
    ]
    ranges = re.findall(r"SEEDS=(\d+) ARGS=--seed (\d+)", "\n".join(commands.values()))
    assert ranges == [("25", "0"), ("25", "25"), ("10", "50")]
    targets = re.findall(r"(?m)^([a-z-]+):", (ROOT / "Makefile").read_text())
    assert {each.command[1] for each in pieces} <= set(targets)


def test_ray_and_jepsen_can_be_left_out() -> None:
    pieces = list_pieces(replace(SETTINGS, ray=False, jepsen=False), ESTIMATES)
    left_out = "ray", "platform", "soak", "kubernetes", "machines", "jepsen"
    assert not [each for each in pieces if each.name.startswith(left_out)]


@pytest.mark.parametrize("name", ["kubernetes", "machines"])
def test_a_piece_that_needs_root_can_be_left_out(name: str) -> None:
    without = list_pieces(replace(SETTINGS, **{name: False}), ESTIMATES)
    left_out = [each for each in list_pieces(SETTINGS, ESTIMATES) if each not in without]
    files = sorted(path.name for path in (ROOT / "tests" / name).glob("test_*.py"))
    assert [each.command for each in left_out[:-1]] == [("make", name, f"ARGS=-k {file}") for file in files]
    assert left_out[-1].name == f"{name}-short"


@cache
def real_pieces_and_tree():
    folders = {f"tests/{each}/test_a.py": 1 for each in ("raft", "storage", "manual", "processing")}
    return list_pieces(SETTINGS, {"unit": folders, "ray": ESTIMATES["ray"]}), read_tree(ROOT)


@pytest.mark.parametrize(
    ("changed", "repeated", "kept"),
    [
        (
            "raftlog/windows.py",
            "static unit-raft unit-manual ray-ray year-1 kubernetes-short machines-short",
            "kubernetes machines",
        ),
        ("raftlog/controller/balance.py", "unit-raft kubernetes machines", ""),
        ("raftlog/actors/launch.py", "kubernetes machines", ""),
        ("cluster.yaml", "kubernetes machines", ""),
        ("constraints.txt", "unit-raft kubernetes machines kafka-apps-spark", ""),
        ("docs/process/windows.md", "static unit-manual", "unit-raft year-1 schemas kubernetes machines"),
        ("tests/raft/test_transfer.py", "static unit-raft", "unit-storage year-1 kubernetes-short"),
        ("tests/processing/stateful_stage/state_kit.py", "unit-processing unit-storage", "kubernetes"),
        ("tests/raft/test_replication.py", "unit-raft unit-storage", "kubernetes"),  # another test runs it
        ("tests/conftest.py", "unit-raft ray-ray", "machines"),
        ("tests/machines/hosts.py", "machines machines-short", "kubernetes"),
        ("a/new/file", "static unit-raft year-1", "kubernetes"),
    ],
)
def test_a_piece_is_repeated_only_if_one_of_its_files_has_changed(
    changed: str, repeated: str, kept: str
) -> None:
    pieces, before = real_pieces_and_tree()
    after = before._replace(hashes=before.hashes | {changed: b"another hash"})
    files = {each.name: each.files for each in pieces}
    files |= {"kubernetes": files["kubernetes-scenarios"], "machines": files["machines-cluster-yaml"]}
    names = [*repeated.split(), *kept.split()]
    assert [
        each for each in names if before.digest(files[each]) != after.digest(files[each])
    ] == repeated.split()


def test_a_result_counts_while_only_other_files_change(root: Path) -> None:
    pieces = [piece("a"), replace(piece("b"), files=Files(skipped=("*.md",)))]
    assert run(root, pieces) == (0, ["a", "b"])
    (root / "README.md").write_text("new")
    assert run(root, pieces) == (0, ["a"])


def test_the_release_check_leaves_out_only_jepsen_and_samples_only_random_runs() -> None:
    release, everything = list_release_pieces(SETTINGS, ESTIMATES, "1.4.0"), list_pieces(SETTINGS, ESTIMATES)
    assert len({each.name for each in release}) == len(release)
    left_out = {each.command[1] for each in everything} - {each.command[1] for each in release}
    assert left_out == {"jepsen-plain", "jepsen-tls", "jepsen-world"}
    # The full runs on Kubernetes and machines include the tests of the short ones.
    others = [each for each in everything if each not in release and not each.name.endswith("-short")]
    sampled = {each.command[1] for each in others} - left_out
    assert sampled == {
        "seeds",
        "year",
        "fuzz",
        "world",
        "soak",
        "programs-asyncio",
        "programs-blocking",
        "schemas",
    }


def test_another_clone_continues_the_release_check_until_the_version_changes(root, tmp_path_factory) -> None:
    pieces = [piece("unit-a"), piece("unit-b", "test -e fixed"), piece("year-1")]

    def check(clone, version, chosen):
        record = ReleaseRecord(clone, version)
        record.plan(pieces)
        Runner(clone, keep=True, results=record).run(chosen)
        return record

    frozen = git(root, "rev-parse", "--short", "HEAD")
    record = check(root, "1.9.0", pieces[:2])
    assert "| Tests without Ray | 1 | 1 | 0 |\n| Simulated years | 0 | 0 | 1 |" in record.summary()

    (root / "fixed").touch()
    fix = commit(root, "fix")
    clone = tmp_path_factory.mktemp("clone")
    git(root, "clone", "--quiet", ".", str(clone))
    record = check(clone, "1.9.0", pieces)
    assert sorted((clone / "build/ran").read_text().split()) == ["unit-b", "year-1"]
    assert [record.read(each).commit for each in pieces] == [frozen, fix, fix]

    record = check(clone, "1.10.0", pieces[:1])
    assert [record.read(each) is not None for each in pieces] == [True, False, False]
    assert "1.9.0" not in (clone / RELEASE_RECORD).read_text()


def test_the_version_selects_the_samples_of_the_release_check() -> None:
    first, again, later = (list_release_pieces(SETTINGS, ESTIMATES, each) for each in ("1.4", "1.4", "1.5"))
    assert first == again != later


@pytest.mark.parametrize(("required", "outcome"), [("", pytest.skip), ("yes", pytest.fail)])
def test_a_missing_release_fails_a_test_if_releases_are_required(
    required: str, outcome, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REQUIRE_RELEASES", required)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="0000000") as raised:
        code_of("0000000", tmp_path)
    assert raised.type is outcome.Exception


def test_the_release_check_requires_the_earlier_releases() -> None:
    commands = subprocess.check_output(["make", "--dry-run", "release-check"], cwd=ROOT, text=True)
    assert re.search(r"REQUIRE_RELEASES=yes \S+ -m tools.all_tests", commands)


@pytest.mark.parametrize("parts", [1, 2, 3, 7])
def test_the_parts_together_have_every_test_once(parts: int) -> None:
    marks = [{"slow": True} if number % 5 == 0 else {} for number in range(103)]
    items = [SimpleNamespace(nodeid=str(at), get_closest_marker=each.get) for at, each in enumerate(marks)]
    found = []
    for part in range(1, parts + 1):
        hook = SimpleNamespace(pytest_deselected=lambda items: None)
        options = {"part": (part, parts)}
        config = SimpleNamespace(getoption=options.get, hook=hook)
        selected = list(items)
        pytest_parts.pytest_collection_modifyitems(config, selected)
        assert selected
        found += selected
    assert sorted(found, key=items.index) == items


def test_the_missing_tags_of_earlier_releases_are_created_only_if_none_conflicts(root: Path) -> None:
    git(root, "config", "user.name", "Ann")
    git(root, "config", "user.email", "ann@example.org")
    releases = {"1.0.0": commit(root, "one"), "1.1.0": commit(root, "two"), "1.2.0": commit(root, "three")}
    git(root, "tag", "v1.2.0", releases["1.0.0"])
    with pytest.raises(ReleaseError, match=r"v1\.2\.0 names the commit"):
        tag_earlier_releases(releases, root)
    assert git(root, "tag") == "v1.2.0"
    git(root, "tag", "--force", "v1.2.0", releases["1.2.0"])
    for _ in range(2):
        tag_earlier_releases(releases, root)
    assert {each: git(root, "rev-parse", "--short", f"v{each}^{{commit}}") for each in releases} == releases
