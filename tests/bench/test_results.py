"""`make bench` stores each result, survives a part that fails, and fills the pages from the results."""

import shlex

import _charts
import page
import pytest
import run
from _blocks import BLOCKS, LATENCY_ROWS, LOAD_ROWS, closest_library, number, ratio_with_range
from _conditions import ROOT

TABLE = {"keys": 1000, "load": {"raftlog": {"keys_per_s": [412_345], "extra_bytes_per_key": [111]}}}


def result(figures, **changes):
    conditions = {
        "date": "2026-01-01",
        "versions": {"raftlog": "9.9", "Kafka": "4.1.0"},
        "python": "3.11",
        "cores": 2,
        "processor": "x86_64",
        "memory_gb": 8,
        "system": "Linux",
        "sync_ms": 0.2,
    }
    return {"conditions": conditions | changes, "figures": figures}


def kafka_figures():
    rates = {"raftlog-synced": [1, 150, 900], "raftlog-unsynced": [90], "raftlog-tls": [120]}
    rates |= {"kafka-synced": [100] * 3, "kafka-unsynced": [100]}
    loads = {load: {name: {"mb_per_s": each} for name, each in rates.items()} for load in LOAD_ROWS}
    return {"loads": loads}


@pytest.fixture
def part(tmp_path, monkeypatch):
    """Return a function that creates a benchmark part from the source of its script."""
    monkeypatch.setattr("_conditions.SYNCS", 1)

    def create(name, source, **options):
        script = tmp_path / f"{name}.py"
        script.write_text(source)
        return run.Part(shlex.quote(str(script)), "", **options)

    return create


def writes(figures):
    return f"import json, sys, pathlib; pathlib.Path(sys.argv[-1]).write_text(json.dumps({figures!r}))"


@pytest.mark.quick_cases("is not installed")
@pytest.mark.parametrize(
    ("source", "options"),
    [
        ("raise SystemExit(3)", {}),
        ("import signal; signal.pause()", {"limit_s": 0.01}),
        (writes({"loads": {}}), {}),
        (writes(kafka_figures()), {"uses": ("a-package-that-is-missing",)}),
    ],
    ids=["exits", "hangs", "lacks figures", "is not installed"],
)
def test_a_failing_part_keeps_its_earlier_result_and_the_next_part_runs(
    tmp_path, part, source, options, monkeypatch
):
    monkeypatch.setattr("page.CHARTS", {})
    root, earlier = tmp_path / "root", result(kafka_figures())
    run.write(root / page.RESULTS / "kafka.json", earlier)
    parts = {"kafka": part("bad", source, **options), "table": part("good", writes(TABLE))}
    assert run.run_parts(parts, root, is_quick=False) == ["kafka"]
    stored = page.read_results(root)
    assert stored["kafka"] == earlier
    assert stored["table"]["figures"] == TABLE
    assert {"date", "versions", "cores", "sync_ms"} <= stored["table"]["conditions"].keys()
    assert "410,000 keys a second" in (root / page.MANUAL).read_text()


def test_a_ratio_has_the_range_of_its_rounds():
    assert ratio_with_range([10, 30, 8], [5, 10, 8]) == "1.25 (1.00-3.00)"
    assert ratio_with_range([10], [5]) == "2.00 (one run)"


@pytest.mark.parametrize("flag", ["--quick", "--draft"])
def test_trial_runs_write_outside_the_published_files(monkeypatch, flag):
    roots = []
    monkeypatch.setattr("sys.argv", ["run.py", flag])
    monkeypatch.setattr("run.signal.signal", lambda *_: None)
    monkeypatch.setattr("run.run_parts", lambda parts, root, is_quick: roots.append(root))
    assert run.main() == 0
    assert roots == [ROOT / "build" / "bench" / flag.removeprefix("--")]


def test_every_block_is_on_one_page_and_every_part_is_shown():
    text = "".join((ROOT / each).read_text() for each in page.PAGES)
    assert sorted(page.MARKED.findall(text)) == sorted([*BLOCKS, "headline"])  # The README repeats that one.
    assert {part for block in BLOCKS.values() for part in block.parts} == set(run.PARTS)


@pytest.mark.parametrize("name", page.PAGES)
def test_the_pages_show_the_stored_results(name):
    """If this fails, run `python bench/run.py --pages`."""
    text = (ROOT / name).read_text()
    assert page.fill(text, page.render(page.read_results(ROOT))) == text


def test_text_outside_the_blocks_is_kept():
    text = "before\n<!-- bench:table -->\nold\n<!-- /bench -->\nafter\n"
    assert page.fill(text, {"table": "new"}) == text.replace("old", "new")


def test_the_closest_library_is_chosen_over_all_backlogs_and_counts_the_broker():
    def backlog(**costs):
        return {
            "rounds": {
                name: {"per_cpu_s": [1e6 / own], "broker_us": [broker]}
                for name, (own, broker) in costs.items()
            }
        }

    first = backlog(raftlog=(10, 10), quix=(200, 0), bytewax=(80, 0))
    second = backlog(raftlog=(10, 10), quix=(200, 0), bytewax=(49, 1))
    name, ours, theirs = closest_library({"backlogs": [first, second]})
    assert (name, *ours, *theirs) == ("Bytewax", pytest.approx(50_000), pytest.approx(20_000))


def test_a_table_names_its_machine_if_that_is_not_the_usual_one():
    results = page.read_results(ROOT) | {"table": result(TABLE, cores=64, sync_ms=3)}
    texts = {name: " ".join(text.split()) for name, text in page.render(results).items()}
    assert "64 cores of x86_64, 8 GB, Python 3.11, syncs of 3.0 ms" in texts["table"]
    assert f"{results['kafka']['conditions']['cores']} cores of" in texts["machine"]
    assert "cores of" not in texts["kafka"]


@pytest.mark.parametrize(("per_s", "cpu_us", "brokers"), [(8080, 160, 3), (3560, 360, 4), (8080, 1400, 6)])
def test_the_sizing_example_follows_the_measurement(per_s, cpu_us, brokers):
    figures = {"loads": {"most": {"raftlog": {"per_s": [per_s], "cpu_us": [cpu_us]}}}}
    text = BLOCKS["request-sizing"].render({"producers": result(figures)})
    assert text.replace("\n", " ").endswith(f"You need the larger number, which is {brokers}.")


@pytest.mark.parametrize(
    ("value", "text"),
    [(1_234_567, "1,230,000"), (99.96, "100"), (1.5, "1.50"), (0.012345, "0.0123"), (0, "0")],
)
def test_numbers_have_three_significant_digits(value, text):
    assert number(value) == text


@pytest.mark.slow
def test_charts_have_linear_axes_that_begin_at_zero():
    latencies = {"latency": {name: {"ack_p50_ms": [1, 2, 3]} for name in LATENCY_ROWS}}
    for figure in (_charts.latency(latencies), _charts.kafka(kafka_figures())):
        assert {(axes.get_xscale(), axes.get_xlim()[0]) for axes in figure.axes} == {("linear", 0)}
