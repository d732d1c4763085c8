"""The example of hourly delays computes the same windows as pandas."""

import runpy
from pathlib import Path

import pytest

import raftlog
from raftlog.testing import LocalCluster

EXAMPLE = Path(__file__).parents[2] / "examples" / "flights_delays.py"


@pytest.mark.slow
def test_the_windows_equal_those_of_pandas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib").use("agg")
    monkeypatch.chdir(tmp_path)
    with LocalCluster() as cluster:
        monkeypatch.setattr(raftlog, "start", lambda: cluster.log)
        names = runpy.run_path(str(EXAMPLE))
    flights = names["flights"].assign(start=[at - at % 3_600_000 for at in names["times"]])
    expected = flights.groupby(["origin", "start"])["dep_delay"].agg(["count", "sum"])
    found = sorted((key.decode(), each["start"], *each["value"]) for key, each in names["windows"])
    assert found == [(*index, count, total) for index, count, total in expected.itertuples()]
    assert (tmp_path / "delays.png").stat().st_size > 10_000
