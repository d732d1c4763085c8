"""How benchmark results become ratios, verdicts and the page of results, and what counts as a regression."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import kafka_tables
import page
import pytest
import regress
import store
from aims import AIMS, judge


def section(**contenders: dict[str, list[float]]) -> dict[str, Any]:
    return {
        "machine": {
            "cores": 2,
            "processor": "x",
            "system": "y",
            "python": "3",
            "packages": {},
            "load_1_minute_at_start": 0.0,
            "date": "2026-01-01",
        },
        "rounds": 2,
        "contenders": {
            name.replace("_", "-"): {key: store.rounds_of(values) for key, values in metrics.items()}
            for name, metrics in contenders.items()
        },
    }


def latency(raftlog: list[float], floor: list[float]) -> store.Results:
    return {"latency-100": section(raftlog={"p50_ms": raftlog}, floor={"p50_ms": floor})}


def test_ratios_are_computed_within_each_round() -> None:
    results = latency([1.0, 8.0, 3.0], [1.0, 4.0, 1.0])
    assert store.ratio(results, "latency-100", "p50_ms", "raftlog", "floor") == 2.0
    assert store.ratio(results, "latency-100", "p50_ms", "raftlog", "kafka") is None
    assert store.ratio(results, "send-100", "p50_ms", "raftlog", "floor") is None


def test_results_of_a_workload_are_replaced_as_a_whole(tmp_path: Path) -> None:
    path = tmp_path / "results.json"
    store.replace(path, "a", section(raftlog={"p50_ms": [1.0]}, floor={"p50_ms": [1.0]}))
    store.replace(path, "b", section(raftlog={"p50_ms": [2.0]}))
    store.replace(path, "a", section(raftlog={"p50_ms": [3.0]}))
    found = store.read(path)
    assert list(found["a"]["contenders"]) == ["raftlog"]
    assert found["b"]["contenders"]["raftlog"]["p50_ms"]["median"] == 2.0


@pytest.mark.parametrize(("raftlog", "word"), [(1.2, "reached"), (1.4, "missed")])
def test_target_is_reached_missed_or_not_measured(raftlog: float, word: str) -> None:
    verdicts = {each.limit.text: each for each in judge(latency([raftlog], [1.0]))}
    assert verdicts["at most 1.3 x the floor"].word == word
    assert verdicts["at most 0.6 x NATS synced"].word == "not measured"


def test_higher_is_better_for_the_right_metrics() -> None:
    results = {"batch-100": section(raftlog={"records_per_s": [8e5]}, kafka={"records_per_s": [9e5]})}
    verdicts = {each.limit.text: each for each in judge(results) if each.aim.what == "`send_batch`, 100 B"}
    assert verdicts["at least 700,000 records/s"].word == "reached"
    assert verdicts["at least 1 x Kafka"].word == "missed"


def test_targets_have_unique_names() -> None:
    limits = [(aim.what, limit.text) for aim in AIMS for limit in aim.limits]
    assert len(set(limits)) == len(limits)


def test_page_keeps_the_text_outside_generated_sections() -> None:
    text = "by hand\n<!-- bench:side-by-side -->\nold\n<!-- /bench -->\nmore by hand\n"
    filled = page.fill(text, latency([1.0], [0.5]))
    assert filled.startswith("by hand\n<!-- bench:side-by-side -->\n|")
    assert filled.endswith("\n<!-- /bench -->\nmore by hand\n")
    assert "| one record after another, 100 B, ms | 1 |" in filled
    assert "old" not in filled
    assert page.fill(filled, latency([1.0], [0.5])) == filled


def test_skipped_contender_has_no_figure_and_no_error_on_the_page() -> None:
    results = latency([1.0], [0.5])
    results["latency-100"]["contenders"]["kafka"] = {"skipped": "FileNotFoundError: java"}
    text = page.side_by_side(results)
    assert "| one record after another, 100 B, ms | 1 |  |  |  |  |" in text
    assert "java" not in text


def test_kafka_clients_are_compared_at_equal_guarantees() -> None:
    """By the median ratio of the rounds. Each pair has an aim of its own."""
    results = {
        "consume": section(
            raftlog_kafka={"records_per_s": [2e6, 3e6]},
            kafka_synced={"records_per_s": [2e6, 2e6]},
            raftlog_kafka_interval={"records_per_s": [3e6, 3e6]},
            kafka={"records_per_s": [1e6, 4e6]},
        ),
        "latency-100": section(raftlog_kafka={"p50_ms": [3.0]}, kafka_synced={"p50_ms": [2.0]}),
    }
    read, latency = kafka_tables.rows_of_pairs(results)
    assert read[1:] == ["2,500,000", "2,000,000", "**1.25**", "3,000,000", "2,500,000", "1.88"]
    assert latency[1:] == ["3", "2", "**1.50**", "", "", ""]


def test_ratios_to_kafka_have_a_row_for_each_guarantee() -> None:
    results = {
        "send-100": section(
            raftlog_kafka={"records_per_s": [3e5]},
            kafka_synced={"records_per_s": [2e5]},
            raftlog_kafka_interval={"records_per_s": [4e5]},
            kafka={"records_per_s": [4e5]},
        )
    }
    synced, written = kafka_tables.rows_of_ratios(results)
    assert synced == ["both synced", "1.50", "", "", "", "", ""]
    assert written == ["both written", "1.00", "", "", "", "", ""]
    assert len(kafka_tables.RATIO_COLUMNS) == len(synced)


def test_every_generated_section_appears_on_one_page() -> None:
    text = "".join(each.read_text() for each in (page.FRONT, page.PAGE, page.DETAILS))
    assert sorted(re.findall("<!-- bench:(.*) -->", text)) == sorted(page.PARTS)
    assert text.count("<!-- /bench -->") == len(page.PARTS)
    page.fill(text, {})


def test_plots_are_drawn(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    page.draw("latency", latency([1.0, 2.0], [0.5, 0.6]), tmp_path)
    assert (tmp_path / "latency.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("work", "metric", "kept", "now", "loss"),
    [
        ("latency-100", "p50_ms", 2.0, 3.0, 0.5),
        ("latency-100", "p50_ms", 2.0, 1.0, -0.5),
        ("send-100", "records_per_s", 0.5, 0.25, 1.0),
        ("send-100", "records_per_s", 0.5, 1.0, -0.5),
    ],
)
def test_regression_depends_on_the_direction_of_the_metric(
    work: str, metric: str, kept: float, now: float, loss: float
) -> None:
    def results(value: float) -> store.Results:
        return {work: section(raftlog={metric: [value]}, floor={metric: [1.0]})}

    (change,) = regress.changes(results(kept), results(now))
    assert change.loss == pytest.approx(loss)
    assert regress.lost([change], 0.25) == ([change] if loss > 0.25 else [])
