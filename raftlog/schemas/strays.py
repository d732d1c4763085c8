"""Infers the columns of a live topic, so that a record with an unusual type does not change them.

The columns grow with the records, until a batch would give some field a second type. No column holds both, so
the records around that batch decide between two cases:

- Several records in a row have the second type. The data has changed, so the field's type is inferred again.
- Otherwise the records with the rarer type are *strays*, which do not match the schema.

A struct field becomes a map if its objects have too many keys. An object that would cause this change is
treated as a second type too.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import groupby, takewhile
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.schemas.declaring import advice_to_declare
from raftlog.schemas.json_rows import EXACT_MAX, Unfit, load
from raftlog.schemas.shapes import INT64_MAX, NAMES_MAX, NON_FINITE_TEXTS, NonFinite, Objects, Shape

logger = logging.getLogger("raftlog.data")

Place: TypeAlias = tuple[str, int, int]
"""A record's topic, partition and offset."""
Values: TypeAlias = Mapping[Place, bytes]
_Path: TypeAlias = tuple[str | None, ...]
"""The names that lead to a nested field. None stands for all items of a list or a map."""
_Types: TypeAlias = tuple[str, ...]
"""The sorted names of the types that a record has at a path. The items of a list can have several."""

CHANGED_AFTER: Final = 5
"""How many records in a row must have another type to show that the data has changed."""
HISTORY_RECORDS: Final = 200
_HISTORY_BYTES: Final = 16 << 20
_HUGE_INTEGER: Final = "an integer of more than 64 bits"
_TYPE_NAMES: Final = {str: "a string", bool: "a boolean", dict: "an object", list: "a list"}


class Admission(NamedTuple):
    """Says which records of a batch one call gets, and with which columns."""

    seen: Objects
    """The summary from which to infer the columns. It is never modified."""
    strays: Mapping[Place, str]
    """The reason why each stray does not match."""
    end: Place | None = None
    """The first record that needs other columns. It and the following records belong in another call."""


class LiveInference:
    """Infers the columns for the batches of one worker. Not thread-safe."""

    def __init__(self) -> None:
        self._summary = Objects()
        self._history: dict[Place, bytes] = {}
        """The latest values, in the order in which the worker has first received them."""

    def admit(self, batch: Values) -> Admission | None:
        """Extend the columns for a batch. Return None if :meth:`judge` must decide instead."""
        if not batch:  # The records are all tombstones.
            return Admission(self._summary, {})
        trial = _extended(self._summary, batch.values())
        if not self._history or _mixed_paths(trial) or self._paths_that_become_maps(trial):
            return None
        return self._adopt(trial, batch, {}, None)

    def _paths_that_become_maps(self, seen: Objects) -> list[_Path]:
        known = _map_paths(self._summary)
        return [path for path in _map_paths(seen) if path not in known]

    def judge(self, batch: Values, before: Values, after: Values) -> Admission:
        """Choose the columns for a batch from the records around it, including those of earlier batches.

        This is needed when the batch would give a field a second type, or turn a struct into a map. If the
        second type is rare, its records are strays, which do not match the schema. If the data has really
        changed, the batch ends before the first record with the new type.

        ``before`` and ``after`` are the batch's neighbours. Together with the batch and the worker's recent
        records, they form the window, in which each field with a conflict is judged once.
        """
        window = {**before, **self._history, **batch, **after}
        objects = _parse_valid(window)
        places = list(batch)

        # A misfit is any record in the window that does not have the type chosen for this batch. Those in the
        # batch are either strays, or belong in a later call because the data has changed. ``strays`` maps
        # each stray to its error message.
        misfits, strays = self._judge_wide_objects(window, objects, places)

        # A conflict is (path, integer_max). ``integer_max`` is None if the field has several types, and
        # otherwise the limit that some of its integers exceed.
        judged: set[tuple[_Path, int | None]] = set()
        # Leaving out the misfits of one field can reveal a conflict in a field that is nested in it.
        while True:
            fitting = [value for place, value in window.items() if place not in misfits]
            # The overall summary also covers all earlier batches. A field that is mixed only there has
            # changed its type.
            overall_summary = _extended(self._summary, fitting)
            window_summary = _extended(Objects(), fitting)
            mixed = _mixed_paths(overall_summary) | _mixed_paths(window_summary)
            unjudged = [conflict for conflict in mixed.items() if conflict not in judged]
            if not unjudged:
                break
            judged.update(unjudged)
            for path, integer_max in unjudged:
                types = {place: _types_at(parsed, path, integer_max) for place, parsed in objects.items()}
                some_misfits, some_strays = _judge_field(path, types, places)
                misfits |= some_misfits
                strays |= some_strays

        self._follow_changes(overall_summary, window_summary, {path for path, _ in judged}, places[0])
        # A misfit in the batch that is not a stray shows that the data has changed. The batch ends before the
        # first such record.
        end = next((place for place in places if place in misfits and place not in strays), None)
        admitted = {place: batch[place] for place in takewhile(lambda place: place != end, places)}
        if strays:
            advice = advice_to_declare(_extended(self._summary, window.values()))
            strays = {place: f"{reason}: {advice}" for place, reason in strays.items()}
        return self._adopt(overall_summary, {**before, **admitted}, strays, end)

    def _judge_wide_objects(
        self, window: Values, objects: Mapping[Place, Any], batch: list[Place]
    ) -> tuple[set[Place], dict[Place, str]]:
        """Judge the objects that would turn a struct into a map, because they have too many keys.

        ``objects`` has the parsed values of ``window``. The result is that of :func:`_judge_field`, combined
        for all such fields.
        """
        misfits: set[Place] = set()
        strays: dict[Place, str] = {}
        for path in self._paths_that_become_maps(_extended(self._summary, window.values())):
            widths = {place: _width_at(parsed, path) for place, parsed in objects.items()}
            some_misfits, reasons = _judge_field(path, widths, batch)
            # If the other records need a map too, the keys are data, and a wide object is nothing unusual.
            others = [value for place, value in window.items() if place not in some_misfits]
            if path not in _map_paths(_extended(self._summary, others)):
                misfits |= some_misfits
                strays |= reasons
        return misfits, strays

    def _follow_changes(
        self, overall_summary: Objects, window_summary: Objects, judged: set[_Path], first_record: Place
    ) -> None:
        """Forget the former type of each field that is mixed only because of earlier records, and warn of
        every column whose type changes.

        ``overall_summary`` summarizes all records so far, and is modified. ``window_summary`` summarizes only
        those around the batch, whose first record is ``first_record``.
        """
        for path in (_mixed_paths(overall_summary).keys() & judged) - _mixed_paths(window_summary).keys():
            top_level_name = str(path[0])
            overall_summary.fields[top_level_name] = window_summary.fields.get(top_level_name, Shape())
            topic, partition, offset = first_record
            logger.warning(
                "%s[%d] offset %d: the type of field %s has changed, so its column is inferred again",
                topic,
                partition,
                offset,
                _format_path(path),
            )

        # In the first batch, a map replaces no earlier column, so there is nothing to warn of.
        if self._history:
            for path in self._paths_that_become_maps(overall_summary):
                logger.warning(
                    "field %s has over %d different keys, so it becomes a map", _format_path(path), NAMES_MAX
                )

    def _adopt(
        self, seen: Objects, values: Values, strays: Mapping[Place, str], end: Place | None
    ) -> Admission:
        if seen != self._summary:
            self._summary = seen

        kept = list((self._history | dict(values)).items())[-HISTORY_RECORDS:]
        size = sum(len(value) for _, value in kept)
        while size > _HISTORY_BYTES and len(kept) > CHANGED_AFTER:
            _, oldest_value = kept.pop(0)
            size -= len(oldest_value)
        self._history = dict(kept)
        return Admission(self._summary, strays, end)


def _parse_valid(values: Values) -> dict[Place, Any]:
    """Parse the values, and leave out those that are not valid JSON."""
    objects = {}
    for place, value in values.items():
        with suppress(Unfit):
            objects[place] = load(value)
    return objects


def _extended(seen: Objects, values: Iterable[bytes]) -> Objects:
    copy = Objects()
    copy.merge(seen)
    copy.learn(values)
    return copy


def _format_path(path: _Path) -> str:
    return "".join("[]" if part is None else f".{part}" for part in path)[1:]


def _mixed_paths(seen: Objects) -> dict[_Path, int | None]:
    """Return the paths of the fields whose values no single type holds. If the cause is that some integers
    are too large, the path maps to the largest integer that would fit, and otherwise to None.
    """
    mixed: dict[_Path, int | None] = {}
    pending: list[tuple[_Path, Shape | None]] = [((name,), shape) for name, shape in seen.fields.items()]
    while pending:
        path, shape = pending.pop()
        if shape is None:
            continue
        # Integers and floats can share a column, and the strings for NaN and infinity suit numbers and
        # strings.
        distinct_kinds = {int if kind is float else kind for kind in shape.kinds - {NonFinite}}
        integer_max = EXACT_MAX if shape.kinds & {float, NonFinite} else INT64_MAX
        if len(distinct_kinds) > 1:
            mixed[path] = None
        elif shape.largest > integer_max:
            mixed[path] = integer_max
        else:
            pending += [((*path, name), child) for name, child in shape.names.items()]
            # In a path, None stands for all items of a map or a list.
            pending.append(((*path, None), shape.any_name or shape.items))
    return mixed


def _map_paths(seen: Objects) -> list[_Path]:
    """Find the objects that have too many different keys for a struct."""
    shapes: list[tuple[_Path, Shape]] = [((name,), shape) for name, shape in seen.fields.items()]
    for path, shape in shapes:  # The list grows until it has all nested shapes.
        shapes += [((*path, name), child) for name, child in shape.names.items()]
        shapes += [((*path, None), child) for child in (shape.any_name, shape.items) if child is not None]
    return [path for path, shape in shapes if shape.any_name is not None]


def _width_at(value: Any, path: _Path) -> _Types:
    """Say whether a record's objects at a path fit a struct. The result is empty if it has none."""
    names = {name for item in _values_at(value, path) if isinstance(item, dict) for name in item}
    if not names:
        return ()
    return (f"an object with {'over' if len(names) > NAMES_MAX else 'up to'} {NAMES_MAX} keys",)


def _values_at(value: Any, path: _Path) -> Iterator[Any]:
    if not path:
        yield value
    elif path[0] is None and isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from _values_at(item, path[1:])
    elif isinstance(value, dict):
        yield from _values_at(value.get(path[0]), path[1:])


def _types_at(value: Any, path: _Path, integer_max: int | None) -> _Types:
    """Name the types that a record has at a path, apart from values that fit any column."""
    names = set()
    for item in _values_at(value, path):
        if item in (None, [], {}, *NON_FINITE_TEXTS):
            continue
        if type(item) is int and not -INT64_MAX - 1 <= item <= INT64_MAX:
            names.add(_HUGE_INTEGER)
        elif type(item) is int and integer_max is not None and abs(item) > integer_max:
            names.add("a large integer")
        else:
            names.add(_TYPE_NAMES.get(type(item), "a number"))
    return tuple(sorted(names))


def _judge_field(
    path: _Path, types: Mapping[Place, _Types], batch: list[Place]
) -> tuple[set[Place], dict[Place, str]]:
    """Choose a field's type for the beginning of a batch, given the types that it has in each record around
    it.

    Return all records that have another type, and an error message for each stray in the batch, which is a
    record whose type differs from that of its neighbours.
    """
    types = {place: names for place, names in types.items() if names}
    # No column holds a list whose items have several types, or a huge integer.
    usable = {place: names for place, names in types.items() if len(names) == 1 and names != (_HUGE_INTEGER,)}
    expected = _expected_types(usable)

    # The first record of the batch that has the field decides. If there is none, the newest record does.
    newest_type = next(reversed(expected.values()), ())
    chosen = next((expected[place] for place in batch if place in expected), newest_type)
    misfits = {place for place, names in types.items() if names != chosen}
    reasons = {}
    for place in batch:
        if types.get(place) != expected.get(place):
            problem = "which no inferred column holds"
            if place in expected:
                problem = f"but {expected[place][0]} in the records around it"
            reasons[place] = f"{_format_path(path)} is {' and '.join(types[place])}, {problem}"
    return misfits, reasons


def _expected_types(types: Mapping[Place, _Types]) -> dict[Place, _Types]:
    """Return the type that a field should have in each record, given the types that it does have, in record
    order.

    Records with an unusual type (strays) should have had the type of those around them.
    """
    counts = Counter(types.values())
    # In a tie, the string is the more likely stray, as with "n/a".
    usual = max(counts, key=lambda names: (counts[names], names != (_TYPE_NAMES[str],)), default=())
    runs = [(names, list(places)) for names, places in groupby(types, types.__getitem__)]

    # A long run shows that the data has changed. A short run of an unusual type consists of strays, which
    # should have had the type of the last long run.
    expected: dict[Place, _Types] = {}
    current: _Types = usual
    for names, places in runs:
        if len(places) >= CHANGED_AFTER:
            current = names
        expected |= dict.fromkeys(places, usual if names == usual else current)
    return expected
