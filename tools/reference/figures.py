"""Keeps the times, sizes and counts in the manual's prose in sync with the source code.

An HTML comment directly after a number names its source. Git hosts and the site show only the number::

    A lease ends after 30 seconds<!-- = task_queues.SILENT_SESSION_MS --> of silence.

The name consists of the end of a module's path, followed by a constant, a setting
(``config.TopicConfig.segment_bytes``) or an argument that has a default (``raftlog.start.replace_after``).
The value's unit is taken from the name: ``_MS``, ``_S`` or ``_BYTES``. If the name has no unit, append one,
such as ``in s``. The page keeps the unit that it already uses if the value is an integer in that unit. Use
``%`` for fractions.
"""

import importlib
import inspect
import re
from fractions import Fraction
from functools import cache
from typing import Any, Final

from tools.manual import FENCE, ROOT

_SHORT_TIME_UNITS: Final = {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}
_LONG_TIME_UNITS: Final = {
    "day": 86_400_000,
    "hour": 3_600_000,
    "minute": 60_000,
    "second": 1000,
    "millisecond": 1,
}
_SIZES: Final = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "byte": 1}
_PERCENT: Final = {"%": Fraction(1, 100)}
_FAMILIES: Final[dict[str, tuple[dict[str, Any], ...]]] = {
    "ms": (_LONG_TIME_UNITS, _SHORT_TIME_UNITS),
    "s": (_LONG_TIME_UNITS, _SHORT_TIME_UNITS),
    "bytes": (_SIZES,),
    "": ({"": 1}, _PERCENT),
}
"""Maps the unit of a value in the source code to the sets of units in which a page may state it."""
_WORDS: Final = (*_LONG_TIME_UNITS, "byte")
_UNITS: Final = "|".join([*(f"{word}s?" for word in _WORDS), *_SHORT_TIME_UNITS, *_SIZES, *_PERCENT])
_FIGURE: Final = re.compile(
    rf"(?P<figure>\d[\d,]*(?:\.\d+)?(?:\s(?P<unit>{_UNITS}))?)?(?P<comment><!-- = (?P<name>.*?) -->)"
)


class WrongFigure(Exception):
    """A page refers to a value that is not in the source code, or states it in an incompatible unit."""


def update_figures(text: str) -> str:
    """Return the text of a page with each annotated number updated from the source code."""
    code = [each.span() for each in FENCE.finditer(text)]

    def replace(found: re.Match[str]) -> str:
        if any(start <= found.start() < end for start, end in code):
            return found[0]
        if found["figure"] is None:
            raise WrongFigure(f"no figure found directly before {found['comment']}: put a number there")
        formatted = figure(found["name"], found["unit"] or "")
        return (found["figure"] if formatted.split() == found["figure"].split() else formatted) + found[
            "comment"
        ]

    return _FIGURE.sub(replace, text)


def figure(name: str, preferred_unit: str | None = None) -> str:
    """Format the value that ``name`` refers to, with a unit.

    The unit is ``preferred_unit`` if the value is an integer in that unit, and otherwise a related unit. If
    ``preferred_unit`` is None, the largest unit that gives an integer is used.
    """
    name, _, stated = name.partition(" in ")
    words = name.rpartition(".")[2].lower().split("_")
    unit = stated or next((each for each in ("ms", "s", "bytes") if each in words), "")
    number = Fraction(str(_value(name))) * (1000 if unit == "s" else 1)
    if preferred_unit is not None and preferred_unit.removesuffix("s") in _WORDS:
        preferred_unit = preferred_unit.removesuffix("s")
    family = next(
        (each for each in _FAMILIES.get(unit, ()) if preferred_unit is None or preferred_unit in each), None
    )
    if family is None:
        raise WrongFigure(
            f"{name} {f'is in {unit}' if unit else 'has no unit'}, but the page uses "
            f"{preferred_unit or 'none'}"
        )
    choices = [*([] if preferred_unit is None else [preferred_unit]), *family]
    chosen = next((each for each in choices if number % family[each] == 0), choices[-1])
    count = number / family[chosen]
    plural = "s" if chosen in _WORDS and count != 1 else ""
    return f"{int(count) if count.denominator == 1 else float(count):,} {chosen}{plural}".rstrip()


def _value(name: str) -> float:
    words, found = name.split("."), []
    for cut in range(1, len(words)):
        for module in _modules():
            if f".{module}".endswith("." + ".".join(words[:cut])):
                value: Any = importlib.import_module(module)
                for word in words[cut:]:
                    value = _member_value(value, word)
                found += [(module, value)] if type(value) in (int, float) else []
    if len({value for _, value in found}) != 1:
        raise WrongFigure(
            f"{name} must refer to exactly one number, but it matches "
            + (f"several numbers: {found}" if found else "no number")
        )
    number: float = found[0][1]
    return number


def _member_value(whole: Any, name: str) -> Any:
    """Return the attribute ``name`` of an object, or the default of its field or argument with that name.

    Return None if there is no such attribute, field or argument.
    """
    if inspect.isfunction(whole):
        return getattr(inspect.signature(whole).parameters.get(name), "default", None)
    if inspect.isclass(whole):
        fields = getattr(whole, "model_fields", None) or getattr(whole, "__dataclass_fields__", {})
        if name in fields:
            return fields[name].default
    return getattr(whole, name, None)


@cache
def _modules() -> list[str]:
    paths = (each.relative_to(ROOT).with_suffix("") for each in sorted((ROOT / "raftlog").rglob("*.py")))
    return [".".join(each.parts).removesuffix(".__init__") for each in paths]
