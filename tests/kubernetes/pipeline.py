"""Deploys a model, a window and a table loader, and checks their results.

The readings are the numbers 0, 1, 2 and so on. Each number is also the reading's event time in seconds.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.kubernetes import producers
from tests.kubernetes.installation import raftlog
from tests.kubernetes.rig import machines
from tests.kubernetes.rig.machines import until

_FOLDER = machines.STATE / "pipeline"
_MOUNT = "/pipeline"
_PROGRAMS = {"model": (), "window": (), "loader": (f"{_MOUNT}/table",)}
_WINDOW = 10


def create_shared_folder() -> dict[str, object]:
    """Create an empty folder for the code and the table, and return the values that mount it in all pods."""
    shutil.rmtree(_FOLDER, ignore_errors=True)
    _FOLDER.mkdir()
    _FOLDER.chmod(0o777)
    return {
        "volumes": [{"name": "pipeline", "hostPath": {"path": str(_FOLDER)}}],
        "volumeMounts": [{"name": "pipeline", "mountPath": _MOUNT}],
    }


def deploy() -> None:
    """Create the topics and deploy the programs. Their source is then deleted, so only raftlog has it."""
    for topic in ("readings", "scores", "totals"):
        raftlog("topics", "create", topic)
    code = _FOLDER / "code"
    code.mkdir()
    for name in _PROGRAMS:
        shutil.copy(Path(__file__).parent / "programs" / f"{name}.py", code)
    send(range(1))  # `raftlog deploy` waits until the program has processed a record, so send one first.
    for name, arguments in _PROGRAMS.items():
        raftlog("deploy", name, "--working-dir", f"{_MOUNT}/code", "--", "python", f"{name}.py", *arguments)
    shutil.rmtree(code)


def send(readings: range) -> None:
    raftlog("produce", "readings", "--key", "sensor", input="\n".join(map(str, readings)))


def check_results(count: int) -> None:
    """Wait for the results of the first ``count`` readings, and check that each is there exactly once."""
    scores = [{"second": each, "score": 2 * each} for each in range(count)]
    starts = range(0, count - _WINDOW, _WINDOW)  # The last window is still open.
    totals = [
        {"start": 1000 * at, "end": 1000 * (at + _WINDOW), "value": 2 * sum(range(at, at + _WINDOW))}
        for at in starts
    ]
    for name, read, expected in (
        ("model", lambda: _values("scores"), scores),
        ("window", lambda: _values("totals"), totals),
        ("loader", _rows, scores),
    ):
        until(f"the {name} has written all results", lambda r=read, e=expected: e[-1] in r(), every_s=5)
        assert read() == expected
    check_state("running")


def check_state(state: str) -> None:
    """Check that all deployments have this state."""
    statuses = json.loads(raftlog("deployments", "list", "--json"))
    assert {each["name"]: each["state"] for each in statuses} == dict.fromkeys(_PROGRAMS, state)


def _values(topic: str) -> list[dict]:
    return [json.loads(record.value) for record in producers.read(topic)]


def _rows() -> list[dict]:
    from deltalake import DeltaTable

    table = str(_FOLDER / "table")
    if not DeltaTable.is_deltatable(table):
        return []
    return DeltaTable(table).to_pyarrow_table(columns=["second", "score"]).sort_by("second").to_pylist()
