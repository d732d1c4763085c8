"""Prepares topic and broker settings for display, with their defaults and descriptions."""

import ast
import inspect
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, Literal, get_args, get_origin

import msgspec

from raftlog.config import Settings
from raftlog.util.units import format_setting

_NO_EFFECT_DESCRIPTION: Final = "A Kafka setting that raftlog stores and shows, but that has no effect."
_UNKNOWN_DESCRIPTION: Final = "A setting from a newer release of raftlog."


class SettingRow(msgspec.Struct, frozen=True):
    """One row of a table of settings.

    ``value`` and ``default`` are formatted as a user would type them, such as "7d", and are None if not set.
    """

    name: str
    value: str | None
    default: str | None
    differs: bool
    about: str
    choices: list[str] = []
    """The allowed values of a boolean or enumerated setting. The list is empty for other settings."""


def setting_rows(model: type[Settings], explicit_settings: Mapping[str, Any]) -> list[SettingRow]:
    """Return a row for each setting of ``model``. Settings that differ from their defaults come first."""
    about = setting_docs(model)
    rows = []
    for name, field in model.model_fields.items():
        value = explicit_settings.get(name, field.default)
        rows.append(
            SettingRow(
                name,
                value=_format_value(name, value),
                default=_format_value(name, field.default),
                differs=value != field.default,
                about=about.get(name, ""),
                choices=_choices(field.annotation),
            )
        )

    # The remaining settings are not fields of the model. They are Kafka settings that raftlog only stores, or
    # come from a newer release.
    for name in sorted(explicit_settings.keys() - model.model_fields.keys()):
        stored = model.kafka_stored.get(name)
        if stored is None:
            default = None
            description = _UNKNOWN_DESCRIPTION
        else:
            default = stored.default
            description = _NO_EFFECT_DESCRIPTION
        rows.append(
            SettingRow(
                name, value=str(explicit_settings[name]), default=default, differs=True, about=description
            )
        )

    return sorted(rows, key=lambda row: not row.differs)


def _format_value(name: str, value: object) -> str | None:
    if isinstance(value, bool):
        return str(value).lower()
    return None if value is None else format_setting(name, value)


def _choices(annotation: Any) -> list[str]:
    if annotation is bool:
        return ["false", "true"]
    if get_origin(annotation) is Literal:
        return [choice for choice in get_args(annotation) if choice]
    return []


@cache
def setting_docs(model: type[Settings]) -> dict[str, str]:
    """Return the docstring of each setting.

    The docstrings are parsed from the source code, because Python does not keep the docstrings of fields.
    """
    body = ast.parse(inspect.getsource(model)).body[0]
    assert isinstance(body, ast.ClassDef)
    docs = {}
    # A field's docstring is the string in the statement that follows the field.
    for field, text in zip(body.body, body.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant)
        ):
            docs[field.target.id] = " ".join(str(text.value.value).replace("``", "").split())
    return docs
