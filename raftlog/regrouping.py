"""Defines ``raftlog.regroup``, which gives the source of ``log.process`` another key. See docs/REGROUP.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftlog.errors import ConfigError
from raftlog.record.fields import name_of, path_of
from raftlog.stateful import State, span_ms
from raftlog.util.names import validate_topic_name
from raftlog.util.units import Span

_NAME: Final = re.compile(r"[a-zA-Z0-9_-]+")


@dataclass(frozen=True, slots=True, eq=False)
class Regrouped:
    """The result of :func:`regroup`. Pass it to ``log.process`` or to ``regroup`` in place of a topic."""

    source: tuple[str | Regrouped, ...]
    fn: Callable[..., Any] | str | None
    name: str | None
    hold_ms: int
    settings: Mapping[str, Any]
    """The settings of ``log.process`` that apply to this stage alone."""


Source: TypeAlias = str | Regrouped | Sequence[str | Regrouped]


def sources_of(source: Source) -> tuple[str | Regrouped, ...]:
    """Return the argument ``source`` as a tuple, or raise InvalidTopic if it has an invalid name."""
    found = (source,) if isinstance(source, str | Regrouped) else tuple(source)
    return tuple(each if isinstance(each, Regrouped) else validate_topic_name(each) for each in found)


def regroup(
    source: Source,
    fn: Callable[..., Any] | str | None = None,
    name: str | None = None,
    *,
    state: State | None = None,
    hold: Span = 0,
    value_deserializer: Any = ...,
    value_serializer: Any = None,
) -> Regrouped:
    """Return a source for ``log.process`` that is grouped by a field, or by the keys that a function gives::

        by_item = raftlog.regroup("sales", "item")
        log.process([by_item, "prices"], "priced", "price", raftlog.joins.as_of(price),
                    event_time=raftlog.EventTime("10s", idle="1m"))

    ``log.process`` runs ``fn`` as an earlier *stage*, with the same ``event_time`` and ``workers``, and
    manages the topic between the stages. The outputs keep the event time of their input.

    Args:
        source: A topic, another regrouped source, or a list of these.
        fn: The name of the field that becomes the key, such as "item" or "order.item", or else a function as
            for ``log.process``, a window or a join. With None, the records keep their keys, and only move to
            the partitions in which the other sources have those keys.
        name: Identifies the stage, and may contain letters, digits, "_" and "-". The default is the
            name of the first source topic. A field is appended to either, as in "sales-by-item".
        state: Gives ``fn`` a state for each key of ``source``, as in ``log.process``.
        hold: How much older than its record or timer an output may be, if ``fn`` sets the timestamps itself.
        value_deserializer: Converts the values for ``fn``. By default, that of ``log.process`` is used.
        value_serializer: Converts the values that ``fn`` returns. By default, if the ``value_deserializer``
            of ``log.process`` is a serde, it converts every value that is not bytes.

    Raises:
        ConfigError, InvalidTopic: An argument is invalid.
    """
    if not (sources := sources_of(source)):
        raise ConfigError("regroup needs at least one source, got an empty list")
    if isinstance(fn, str):
        fn = name_of(path_of(fn, "fn"))
    elif not (fn is None or callable(fn)):
        raise ConfigError(
            f"fn must be a field name, a function, a window, a join or None, got {fn!r}",
            hint="to group by several fields, pass a function that returns Output(value, key=...)",
        )
    if not (name is None or (isinstance(name, str) and _NAME.fullmatch(name))):
        raise ConfigError(f"name must consist of letters, digits, '_' and '-', got {name!r}")
    settings = {"state": state, "value_serializer": value_serializer}
    settings = {key: value for key, value in settings.items() if value is not None}
    if not callable(fn) and settings:
        raise ConfigError(f"regroup without a function cannot use {' or '.join(settings)}")
    if value_deserializer is not ...:
        settings["value_deserializer"] = value_deserializer
    return Regrouped(sources, fn, name, span_ms(hold, "hold", 0), settings)
