"""The example of daily totals equals DuckDB's result, before and after its function is corrected."""

import runpy

import duckdb
import pytest
from ray_nodes import ray_of_all

import raftlog
from raftlog.testing import LocalCluster
from tools import manual

EXAMPLE = manual.ROOT / "examples" / "flights_daily.py"
SQL = "SELECT origin, epoch_ms(date), count(*), count(*) FILTER (arr_delay {}) FROM flights GROUP BY ALL"


def test_the_example_is_short():
    assert len(EXAMPLE.read_text().splitlines()) < 60


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # Ray warns about its own unclosed files
def test_the_totals_equal_those_of_duckdb(monkeypatch):
    with ray_of_all(), LocalCluster() as cluster:
        monkeypatch.setattr(raftlog, "start", lambda: cluster.log)
        names = runpy.run_path(str(EXAMPLE), run_name="__main__")
    database = duckdb.connect()
    database.register("flights", names["flights"])
    for totals, late in ((names["first"], "> 0"), (names["second"], ">= 15")):
        rows = totals[["_key", "start", "flights", "late"]].itertuples(index=False)
        found = sorted((key.decode(), *rest) for key, *rest in rows)
        assert found == sorted(database.execute(SQL.format(late)).fetchall())
