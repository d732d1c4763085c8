"""Checks that ``raftlog/client/settings.py``, which editors and type checkers use, matches
``raftlog.config``.

Run ``python -m tests.client.test_typed_settings`` to regenerate that file.
"""

import inspect
import re
import subprocess
import sys
import types
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import pytest

import raftlog
from raftlog import aio
from raftlog.client import settings as written_settings
from raftlog.config import ConsumerConfig, ProcessConfig, ProducerConfig, QueueConfig, Settings
from raftlog.model.queue_settings import STORED_NAMES
from raftlog.processing.planning.stages import plan_stages
from tools.reference.settings import TEST_HOOKS

MODULE = Path(written_settings.__file__)
BEGIN = "# -- written by tests/client/test_typed_settings.py, from the models in raftlog/config --\n"
PAGE = "docs/reference/settings.md"
MODELS: dict[str, type[Settings]] = {
    "ProducerSettings": ProducerConfig,
    "ConsumerSettings": ConsumerConfig,
    "ProcessSettings": ProcessConfig,
    "QueueSettings": QueueConfig,
}
WIDER = {
    "dead_letter_on": "type[BaseException] | Sequence[type[BaseException]]",
    "assign": "Iterable[tuple[str, int]] | None",
    "rate_limit": "float | str | None",
    "key_rate_limit": "float | str | None",
    "key_serializer": "Any",
    "value_serializer": "Any",
    "value_deserializer": "Deserializes[ValueT] | Callable[[bytes], ValueT] | None",
    "serde": "Deserializes[ValueT] | None",
}
"""The input types of settings that accept more than the type stored in their model."""


def type_of(kind: Any) -> str:
    """Format a type as it is written in source code."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return type_of(arguments[0])
    if origin in (Union, types.UnionType):
        return " | ".join(map(type_of, arguments))
    if origin is Literal:
        values = ", ".join(str(each) if isinstance(each, int) else f'"{each}"' for each in arguments)
        return f"Literal[{values}]"
    if origin is Callable or getattr(origin, "__name__", "") == "Callable":
        taken, returned = arguments
        return f"Callable[[{', '.join(map(type_of, taken))}], {type_of(returned)}]"
    if origin is not None:
        return f"{origin.__name__}[{', '.join(map(type_of, arguments))}]"
    return "None" if kind is type(None) else str(getattr(kind, "__name__", kind))


def source() -> str:
    """Generate the source code of the settings classes."""
    parts = [BEGIN]
    for name, model in MODELS.items():
        fields = {each: field for each, field in model.model_fields.items() if each not in TEST_HOOKS}
        wider = WIDER
        # The return type of log.process does not depend on the value type, so its settings need not be
        # generic.
        if model is ProcessConfig:
            wider = {each: kind.replace("ValueT", "Any") for each, kind in WIDER.items()}
        generic = " Generic[ValueT]," if any("ValueT" in wider.get(each, "") for each in fields) else ""
        lines = [
            f"class {name}(TypedDict,{generic} total=False):",
            f'    """Settings, which :class:`raftlog.config.{model.__name__}` and {PAGE} describe.',
            "    Passing ``...`` is the same as omitting a setting.",
            "",
        ]
        for field_name, field in fields.items():
            # Passing the number that applies without the setting may behave differently, so that number must
            # not look like a default.
            default = "..." if field_name in model.matter_if_given else repr(field.default)
            lines.append(f"    - {field_name} = {default}")
        lines += ['    """', ""]
        for field_name, field in fields.items():
            kind = wider.get(field_name) or type_of(field.annotation)
            if (unit := model._unit_of(field_name)) is not None:
                kind = re.sub("int|float", "Size" if unit == "bytes" else "Span", kind)
            if field_name in model.matter_if_given:
                kind = re.sub(r"( \| None)?$", r" | EllipsisType\1", kind, count=1)
            lines.append(f"    {field_name}: {kind}")
        parts.append("\n\n" + "\n".join(lines) + "\n")
    return "".join(parts)


def test_typed_settings_match_the_config_models() -> None:
    _, _, rest = MODULE.read_text().partition(BEGIN)
    assert BEGIN + rest == source(), (
        "settings.py is out of date: run python -m tests.client.test_typed_settings"
    )


@pytest.mark.parametrize("log", [raftlog.Log, aio.Log])
@pytest.mark.parametrize(
    ("method", "setting"),
    [("producer", "linger_ms"), ("consumer", "max_poll_records"), ("process", "retries")],
)
def test_help_lists_the_settings_and_says_where_they_are_described(
    log: Any, method: str, setting: str
) -> None:
    text = inspect.getdoc(getattr(log, method)) or ""
    assert f"{setting} = " in text
    assert PAGE in text


@pytest.mark.parametrize("log", [raftlog.Log, aio.Log])
@pytest.mark.parametrize(
    ("method", "model"),
    [("producer", ProducerConfig), ("consumer", ConsumerConfig), ("process", ProcessConfig)],
)
def test_signatures_list_the_settings_for_notebooks(log: Any, method: str, model: type[Settings]) -> None:
    """IPython autocompletes the arguments that appear in a signature."""
    found = inspect.signature(getattr(log, method)).parameters
    defaults = {name: field.default for name, field in model.model_fields.items() if name not in TEST_HOOKS}
    assert not any(
        hook in found or hook in (inspect.getdoc(getattr(log, method)) or "") for hook in TEST_HOOKS
    )
    defaults |= dict.fromkeys(model.matter_if_given, ...)
    assert {name: found[name].default for name in defaults if name in found} == defaults
    assert found["settings"].kind is inspect.Parameter.VAR_KEYWORD, (
        "the signature should still accept Kafka's setting names, which have dots"
    )


def test_help_shows_no_default_that_behaves_differently_when_it_is_passed() -> None:
    text = inspect.getdoc(raftlog.Log.process) or ""
    assert "- batch_records = ..." in text.splitlines()


def displayed(method: str, model: type[Settings]) -> dict[str, Any]:
    found = inspect.signature(getattr(raftlog.Log, method)).parameters
    return {name: found[name].default for name in model.model_fields if name not in TEST_HOOKS}


@pytest.mark.parametrize(
    "given", [{}, {"batch_size": 999}, {"semantics": "at-most-once"}, {"event_time": raftlog.EventTime(0)}]
)
def test_a_processor_with_the_displayed_defaults_equals_one_without(given: dict[str, Any]) -> None:
    def plan(settings: dict[str, Any]) -> list[Any]:
        stages = plan_stages(raftlog.regroup("in", "x"), "out", "g", repr, None, settings, actors=(2, 2))
        return [(dict(work.config), work.exhausted_max, work.finds_crashes) for work, _ in stages[-1:]] + [
            (work.config.model_fields_set & ProcessConfig.matter_if_given) for work, _ in stages
        ]

    omitted, passed = plan(given), plan(displayed("process", ProcessConfig) | given)
    for each in (omitted, passed):
        del each[0][0]["event_time"]  # each plan has its own instance
    assert passed == omitted


def test_the_displayed_defaults_of_clients_contradict_and_replace_nothing() -> None:
    lossy = {"semantics": "at-most-once"}
    assert ProducerConfig(**displayed("producer", ProducerConfig) | lossy).acks == 0
    assert ConsumerConfig(
        **displayed("consumer", ConsumerConfig) | lossy | {"group": "g"}
    ).commits_before_processing
    assert QueueConfig(**displayed("queue", QueueConfig)).model_fields_set.isdisjoint(
        ["group", *STORED_NAMES]
    )


@pytest.mark.slow
def test_type_checker_validates_the_settings(tmp_path: Path) -> None:
    """The type checker rejects invalid settings, and still accepts valid ones."""
    program = tmp_path / "program.py"
    program.write_text(
        "from typing import Any\n"
        "import raftlog\n"
        "def run(log: raftlog.Log, known: dict[str, Any]) -> None:\n"
        "    log.producer(linger_ms=5, acks='all', value_serializer=str.encode)\n"
        "    log.consumer('t', group='g', on_revoked=lambda gone: None, assign=[('t', 0)])\n"
        "    log.consumer('t', **known)\n"
        "    log.producer(linger=5)\n"
        "    log.producer(linger_ms=['soon'])\n"
    )
    command = [sys.executable, "-m", "mypy", "--no-incremental", "--follow-imports=silent", str(program)]
    found = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    assert [line.split(":")[1] for line in found.splitlines() if ": error:" in line] == ["7", "8"], found


if __name__ == "__main__":
    head, _, _ = MODULE.read_text().partition(BEGIN)
    MODULE.write_text(head + source())
