"""Tests that durations and sizes can be given with units everywhere, and are shown with units in
human-readable output.
"""

import dataclasses
import inspect
import json
import re
from annotationlib import Format
from typing import get_args, get_type_hints

import pytest

import raftlog
from raftlog import aio
from raftlog.cli.main import app
from raftlog.config import Settings
from raftlog.config.environment import Environment
from raftlog.errors import ConfigError
from raftlog.security.settings import SecurityConfig
from raftlog.serve.settings import TaskQueueConfig
from raftlog.util import units

COUNTS = {
    *("batch_size", "failures_max", "header_line"),
    *("acks", "brokers", "brokers_per_node", "count", "cut", "epoch", "kafka_port", "lag_max", "level"),
    *("limit", "missed_max", "n", "num_partitions", "partition", "partitions", "port", "producer_id"),
    *("replication_factor", "retries", "threads", "workers", "rate_limit", "key_rate_limit", "max_rows"),
    *("batch_records", "inflight_messages_max", "internal_partitions", "max_in_flight", "max_poll_records"),
    *("metrics_series_max", "once_ids_max", "min_cleanable_dirty_ratio", "snapshots_sent_max"),
    *("broker_cpus", "lines", "native_port", "nodes", "num_cpus", "num_gpus", "replica", "replicas", "to"),
}
"""Numeric options and settings that are neither durations nor sizes. A new numeric option must either take
units or be added here.
"""


def is_number(kind):
    return kind in (int, float) or any(map(is_number, get_args(kind)))


def commands(group=app):
    yield from (each.callback for each in group.registered_commands)
    for each in group.registered_groups:
        yield from commands(each.typer_instance)


def test_every_option_that_is_a_time_takes_units():
    without, spans = [], 0
    for command in commands():
        for name, hint in get_type_hints(command, include_extras=True).items():
            if is_number(hint) and name not in COUNTS:
                parser = get_args(hint)[1].parser
                if parser is None or (parser("2h"), parser("90")) != (7200, 90):
                    without.append(f"{command.__name__}: {name}")
                spans += 1
    assert (without, spans >= 5) == ([], True)


@pytest.mark.parametrize(
    "model", sorted({*Settings.__subclasses__(), SecurityConfig, TaskQueueConfig}, key=str), ids=str
)
def test_every_setting_that_is_a_time_or_a_size_takes_units(model):
    for name, field in model.model_fields.items():
        if is_number(field.annotation) and name not in COUNTS:
            unit = model._unit_of(name)
            assert unit is not None, f"{name} has no unit: add it to the model's in_seconds, or to COUNTS"
            number = field.default or 3600
            assert getattr(model(**{name: units.format_quantity(unit, number)}), name) == number
            with pytest.raises(ConfigError):
                model(**{name: "2h" if unit == "bytes" else "1GB"})


def test_no_environment_variable_takes_a_number():
    assert not any(
        is_number(get_type_hints(Environment)[each.name]) for each in dataclasses.fields(Environment)
    )


def test_every_argument_that_sets_a_time_or_a_size_says_that_it_takes_units():
    """``timeout`` is exempt. It is not a setting, and is given in seconds as elsewhere in Python."""
    calls = [getattr(each, name) for each in (raftlog, aio) for name in each.__all__]
    calls += [
        call for each in (raftlog.Log, aio.Log) for name, call in inspect.getmembers(each) if name[0] != "_"
    ]
    without = [
        f"{call.__qualname__}: {name}"
        for call in filter(inspect.isfunction, calls)
        for name, each in inspect.signature(call, annotation_format=Format.STRING).parameters.items()
        if re.match(r"(int|float)\b", str(each.annotation)) and name not in {*COUNTS, "timeout"}
    ]
    assert without == []


@pytest.mark.slow
def test_text_output_has_units_and_json_has_plain_numbers(run, cluster):
    given = ("retention_ms=7d", "retention.bytes=1GB", "segment_bytes=1GiB", "local.retention.ms=2h")
    assert run("topics", "create", "weekly", *(f"--config={each}" for each in given)).exit_code == 0
    shown = run("topics", "describe", "weekly").stdout
    for line in ("retention_ms = 7d", "retention_bytes = 1GB", "segment_bytes = 1GiB", "retention.ms = 2h"):
        assert line in shown
    assert json.loads(run("topics", "describe", "weekly", "--json").stdout)["config"] == {
        "retention_ms": 604_800_000,
        "retention_bytes": 10**9,
        "segment_bytes": 2**30,
        "local.retention.ms": "7200000",
    }
    assert cluster.log.alter_topic("weekly", {"retention_ms": "1h30m"})["retention_ms"] == 5_400_000
    refused = run("topics", "alter", "weekly", "--config", "retention_ms=1M")
    assert (refused.exit_code, "write 500ms, 90s" in refused.stderr) == (1, True)
    assert "(64KiB)" in run("topics", "create", "tiny", "--config", "segment_bytes=1kB").stderr


@pytest.mark.slow
def test_arguments_take_units(run, cluster):
    log = cluster.log
    log.create_topic("hourly")
    assert log.set_schedule("hourly", "report", every="1h").every_s == 3600
    assert log.set_quota({"producer_byte_rate": "1MiB"}, user="ann") == {"producer_byte_rate": 2**20}
    shown = run(
        "quotas", "set", "producer_byte_rate=10M", "consumer_byte_rate=1GiB/s", "--user", "ann"
    ).stdout
    assert "producer_byte_rate 10MB" in shown
    assert "consumer_byte_rate 1GiB" in shown
    with pytest.raises(ConfigError, match=r"retention_ms must be .*, got '1s'"):
        log.run("short", retention_ms="1s")
    with log.run("long", retention_ms="2d") as kept:
        kept.step("one", int)
        assert log.describe_topic("raftlog.runs.long").config["retention_ms"] >= 2 * 86_400_000
    refused = run("work", "jobs:render", "--queue", "hourly", "--time-limit", "soon")
    assert (refused.exit_code, "not a valid duration" in refused.stderr) == (2, True)


@pytest.mark.slow
def test_help_shows_no_value_for_a_flag(run):
    lines = (run("consume", "--help").stdout + run("topics", "list", "--help").stdout).lower().splitlines()
    # Typer adds --help itself, and has no public way to hide the type of that flag.
    assert [line for line in lines if "bool" in line and "--help" not in line] == []
