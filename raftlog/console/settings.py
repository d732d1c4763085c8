"""The settings of topics and brokers as pages show them: with their defaults and what they do."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, Literal, get_args, get_origin

import msgspec

from raftlog.config import Settings
from raftlog.units import say_setting

_STORED: Final = "A setting of Kafka's that is stored and shown, and changes nothing."
_UNKNOWN: Final = "A setting of a newer release."


class SettingRow(msgspec.Struct, frozen=True):
    """A setting. Its values are written as they can be typed: "7d"; None: it has none."""

    name: str
    value: str | None
    default: str | None
    differs: bool
    about: str
    choices: list[str] = []
    """All values that it can have, if they are few."""


def setting_rows(model: type[Settings], given: Mapping[str, Any]) -> list[SettingRow]:
    """All settings of a model: first those that differ from their defaults."""
    about, rows = setting_docs(model), []
    for name, field in model.model_fields.items():
        value = given.get(name, field.default)
        texts = _said(name, value), _said(name, field.default)
        choices = _choices(field.annotation)
        rows.append(SettingRow(name, *texts, value != field.default, about.get(name, ""), choices))
    for name in sorted(given.keys() - model.model_fields.keys()):
        stored = model.kafka_stored.get(name)
        default, text = (None, _UNKNOWN) if stored is None else (stored.default, _STORED)
        rows.append(SettingRow(name, str(given[name]), default, True, text))
    return sorted(rows, key=lambda row: not row.differs)


def _said(name: str, value: object) -> str | None:
    if isinstance(value, bool):
        return str(value).lower()
    return None if value is None else say_setting(name, value)


def _choices(annotation: Any) -> list[str]:
    if annotation is bool:
        return ["false", "true"]
    return [each for each in get_args(annotation) if each] if get_origin(annotation) is Literal else []


@cache
def setting_docs(model: type[Settings]) -> dict[str, str]:
    """What the source says about each setting. Python drops the texts behind fields."""
    body = ast.parse(inspect.getsource(model)).body[0]
    assert isinstance(body, ast.ClassDef)
    docs = {}
    for field, text in zip(body.body, body.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant)
        ):
            docs[field.target.id] = " ".join(str(text.value.value).replace("``", "").split())
    return docs
