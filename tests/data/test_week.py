"""A week of schemaless JSON gives the same values as in DuckDB, however it is split into batches."""

from __future__ import annotations

from dataclasses import replace
from itertools import accumulate, pairwise

import pytest

from raftlog.data.source import TopicDatasource
from raftlog.data.value_types import make_schema_resolver
from tests.data.data_kit import spans_of
from tests.data.week_kit import as_expected, expected, week

HOURS = week()
RECORDS = [record for hour in HOURS for record in hour]


@pytest.fixture(scope="module")
def span(log):
    log.create_topic("week", partitions=1)
    with log.producer() as producer:
        for key, value in RECORDS:
            producer.send("week", value, key=key)
    (whole,) = spans_of(log, "week")
    return whole


@pytest.mark.parametrize("hours", [pytest.param(1, marks=pytest.mark.slow), 24])
def test_every_value_equals_duckdbs(log, span, hours) -> None:
    typing = make_schema_resolver("json", ["week"], None, "column", ["tombstone"], is_stream=True)
    rows = []
    for start, end in pairwise([0, *accumulate(map(len, HOURS))][::hours]):
        spans = [span.between(start, end)]
        # A field changes its type during the week, so decode as for a table that accepts siblings.
        typed = replace(typing.of(log, spans, "read_committed"), allows_mixed=True)
        (task,) = TopicDatasource(log.bootstrap, spans, [], "read_committed", typed).get_read_tasks(1)
        rows += [as_expected(row) for table in task() for row in table.to_pylist()]
    wanted = expected(RECORDS)
    assert all(any(row[name] for row in wanted) for name in wanted[0]), (
        "the data should have a value in every column"
    )
    assert rows == wanted
