"""Every query of examples/nexmark.py gives DuckDB's result."""

import nexmark
import pytest


@pytest.mark.slow
def test_all_queries_equal_duckdb(capsys: pytest.CaptureFixture[str]) -> None:
    assert nexmark.main([]) == 0
    assert capsys.readouterr().out.count("equal to DuckDB") == 11
