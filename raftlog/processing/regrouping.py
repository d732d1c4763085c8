"""Defines ``raftlog.regroup``, which gives the source of ``log.process`` another key.

See docs/process/joins.md.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftlog.errors import ConfigError
from raftlog.model.stateful import State, span_ms
from raftlog.record.fields import name_of, path_of
from raftlog.record.types import TOPIC_PARTITIONS_MAX, Record
from raftlog.util.names import validate_topic_name
from raftlog.util.units import Span

RecordFunction: TypeAlias = Callable[[Record[Any]], Any]
Key: TypeAlias = tuple[str, ...] | RecordFunction | None
"""The type of ``regroup``'s key: the names of the key's fields, a function that returns the key, or None."""

_NAME: Final = re.compile(r"[a-zA-Z0-9_-]+")


@dataclass(frozen=True, slots=True, eq=False)
class Regrouped:
    """The result of :func:`regroup`. Pass it to ``log.process`` or to ``regroup`` in place of a topic."""

    source: tuple[str | Regrouped, ...]
    fn: Callable[..., Any] | None
    name: str | None
    hold_ms: int
    settings: Mapping[str, Any]
    """The ``log.process`` settings that apply only to this regrouping step, not to the whole pipeline."""
    key: Key = None
    where: RecordFunction | None = None
    partitions: int | None = None


Source: TypeAlias = str | Regrouped | Sequence[str | Regrouped]


def sources_of(source: Source) -> tuple[str | Regrouped, ...]:
    """Return ``source`` as a tuple of sources. Raise InvalidTopic if a topic's name is invalid."""
    given = (source,) if isinstance(source, str | Regrouped) else tuple(source)
    sources = [item if isinstance(item, Regrouped) else validate_topic_name(item) for item in given]
    if isinstance(source, set | frozenset):
        # A stage is named after its first topic, and the order of a set differs between processes.
        sources.sort(key=_sort_key)
    return tuple(sources)


def _sort_key(source: str | Regrouped) -> list[str]:
    """Return a source's topics and whatever else names its stages, which is the same in every process."""
    if isinstance(source, str):
        return [source]
    inner = [part for item in source.source for part in _sort_key(item)]
    fields = source.key if isinstance(source.key, tuple) else ()
    functions = [getattr(function, "__name__", "") for function in (source.key, source.fn, source.where)]
    return [*inner, source.name or "", *fields, *functions]


def check_join_order(source: Source, fn: object) -> None:
    """Raise ConfigError if ``fn`` is a join and ``source`` is a set.

    The order of a set differs between processes, so the join's sides would be swapped at random.
    """
    if isinstance(source, set | frozenset) and getattr(fn, "is_join", False) is True:
        raise ConfigError("a join needs its sources as a list, [left, right], got a set, which has no order")


def regroup(
    source: Source,
    fn: Callable[..., Any] | str | Sequence[str] | None = None,
    *,
    name: str | None = None,
    key: str | Sequence[str] | Callable[[Record[Any]], Any] | None = None,
    where: Callable[[Record[Any]], Any] | None = None,
    partitions: int | None = None,
    state: State | None = None,
    hold: Span = 0,
    value_deserializer: Any = ...,
    value_serializer: Any = None,
) -> Regrouped:
    """Return a source for ``log.process`` that is grouped by another key, filtered, or both::

        by_item = raftlog.regroup("sales", key="item")
        log.process([by_item, "prices"], "priced", "price", raftlog.joins.as_of(price),
                    event_time=raftlog.EventTime("10s", idle="1m"))

    ``log.process`` runs this as an earlier *stage*, with the same ``event_time`` and ``workers``, and
    manages the topic between the stages. The outputs keep the event time of their input.

    With a list of fields, the key is a JSON array of their texts, such as ``["north","7"]``, and with two or
    more fields, null is a group of its own. A key function returns bytes, a string, an integer, a boolean, or
    a tuple of these, which gives the same key as a list of fields. None makes a dead letter. If you replace
    one named key function by another, the deploy and the log warn you.

    Adding, changing or removing ``where`` keeps the state, and affects only later records. A worker waits at
    an invalid key field until a record that the filter keeps has had a valid one.

    The outputs of ``fn`` keep the headers of their input, and cannot choose a partition. A bare string,
    number or boolean is an error, because it could be meant as a key. The ``value_deserializer`` of
    ``log.process`` reads both the inputs and the outputs of ``fn``, so it must be a serde. Pass any other
    deserializer to this function instead, and give ``log.process`` ``raftlog.serde.json``.

    If you add or remove a stage, each source continues where its former reader stopped. State cannot move to
    other keys, so a function that would lose a source of its state stops with StateMismatch before it changes
    anything. Records that wait in a removed stage's topic are read again from the source if the next stage
    has succeeded with none of them. Otherwise they stay, and ``raftlog health`` reports them, until you run a
    version with that stage. The same holds for blocks, which only their window can read, so run the former
    version with ``until="end"`` before you replace that window.

    Args:
        source: A topic, another regrouped source, or a list of these. A set is sorted by topic name.
        fn: A function as for ``log.process``, a window or a join, whose outputs replace the records. A field
            name or a list of field names is treated as if it had been passed as ``key``.
        name: Identifies the stage, and may contain letters, digits, "_" and "-". The default is the name of
            the first source topic. In both cases the key's fields are appended, as in "sales-by-item".
        key: The field that becomes the key, such as "item" or "order.item", a list of fields, or a function
            that takes a record and returns its key. The values pass on unchanged. Without ``key`` and ``fn``,
            the records keep their keys, and are repartitioned to match the other sources.
        where: Takes a record, and returns whether to keep it. It is called before ``key`` or ``fn``.
        partitions: The least number of partitions of the stage that reads this source, which limits its
            workers. A new pipeline gets exactly that many. An existing one with fewer grows to the smallest
            multiple of its present number that is enough, and its state moves with the keys. Nothing shrinks.
            By default, a new pipeline gets as many partitions as its widest source topic.
        state: Gives ``fn`` a state for each key of ``source``, as in ``log.process``.
        hold: If ``fn`` sets timestamps itself, how much older an output may be than the record or timer that
            caused it.
        value_deserializer: Converts the values for ``key``, ``where`` and ``fn``. The default is the
            ``value_deserializer`` of ``log.process``.
        value_serializer: Converts the values that ``fn`` returns. By default, if the ``value_deserializer``
            of ``log.process`` is a serde, it converts every value that is not bytes.

    Raises:
        ConfigError, InvalidTopic: An argument is invalid.
    """
    check_join_order(source, fn)
    if not (sources := sources_of(source)):
        raise ConfigError("regroup needs at least one source, got an empty list")
    _check_functions(fn, key, where)

    parsed_key = key if key is None or callable(key) else _field_names(key, "key")
    if not (fn is None or callable(fn)):  # Field names in place of ``fn`` mean the same as ``key``.
        parsed_key = _field_names(fn, "fn")
        fn = None
    _check_name_and_partitions(name, partitions)

    settings = _stage_settings(fn, state, value_serializer, value_deserializer)

    hold_ms = span_ms(hold, "hold", 0)
    return Regrouped(
        sources,
        fn,
        name=name,
        hold_ms=hold_ms,
        settings=settings,
        key=parsed_key,
        where=where,
        partitions=partitions,
    )


def _stage_settings(
    fn: object, state: State | None, value_serializer: Any, value_deserializer: Any
) -> dict[str, Any]:
    """Return the settings of ``log.process`` that the arguments of :func:`regroup` override for its stage."""
    settings = {"state": state, "value_serializer": value_serializer}
    settings = {setting: value for setting, value in settings.items() if value is not None}
    if not callable(fn) and settings:
        raise ConfigError(f"regroup without a function as fn cannot use {' or '.join(settings)}")
    # The default ``...`` means to use the deserializer of ``log.process``, whereas None means to use none.
    if value_deserializer is not ...:
        settings["value_deserializer"] = value_deserializer
    return settings


def _check_functions(fn: object, key: object, where: object) -> None:
    if fn is not None and key is not None:
        if callable(fn):
            hint = "to group a function's outputs, write regroup(regroup(source, fn), key=...)"
        else:
            hint = "to group by several fields, pass a list of them as key"
        raise ConfigError(f"regroup takes either fn or key, got {fn!r} and key={key!r}", hint=hint)
    if not (where is None or callable(where)):
        raise ConfigError(f"where must be a function that takes a record, got {where!r}")


def _check_name_and_partitions(name: object, partitions: object) -> None:
    if not (name is None or (isinstance(name, str) and _NAME.fullmatch(name))):
        raise ConfigError(f"name must consist of letters, digits, '_' and '-', got {name!r}")
    if not (partitions is None or (type(partitions) is int and 1 <= partitions <= TOPIC_PARTITIONS_MAX)):
        raise ConfigError(
            f"partitions must be an integer from 1 to {TOPIC_PARTITIONS_MAX}, got {partitions!r}"
        )


def _field_names(given: object, argument: str) -> tuple[str, ...]:
    names = [given] if isinstance(given, str) else given
    if not (isinstance(names, list | tuple) and names):
        raise ConfigError(f"{argument} must be a field name, a function or a list of fields, got {given!r}")
    return tuple(name_of(path_of(name, argument)) for name in names)
