"""Counts everything that could grow: the objects in each process, the files, and the archive's objects."""

import gc
import logging
import re
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextvars import Context
from functools import cache
from pathlib import PurePosixPath
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from raftlog.broker.broker import Broker
from raftlog.storage.segments.segment import replica_folder
from simulator.environment.loop import SimTask
from simulator.environment.sim_cluster import broker_name
from simulator.year.site import Site

_CONTAINERS: Final = (dict, list, set, frozenset, tuple, deque, bytearray)
_FIELDS_MAX: Final = 8
"""A tuple up to this length is taken for a record, whose fields are not counted as items."""
_LEAVES: Final = frozenset({bool, bytes, float, int, str, type(None)})
_SHARED: Final = (type, ModuleType, CodeType, Context, logging.Logger)
"""Objects of these types belong to no process, and lead to everything else."""
_NUMBER: Final = re.compile(r"[0-9a-f]{8,}|\d+")


class Size(NamedTuple):
    """Names something that is counted."""

    place: str
    """A process, a broker's disk, or the archive."""
    topic: str
    """The topic to which it belongs, if any."""
    what: str
    """The items that an attribute holds ("Lease.sequences"), the instances of a class ("Lease"), or the
    number or the bytes of some files (".seg files", ".seg bytes")."""

    def __str__(self) -> str:
        return f"{self.what}{f' of {self.topic}' if self.topic else ''} in {self.place}"


def take_census(site: Site) -> Counter[Size]:
    """Return all sizes."""
    gc.collect()  # Weak containers would otherwise include garbage.
    sizes: Counter[Size] = Counter()
    brokers = {broker_name(broker_id): broker for broker_id, broker in site.cluster.brokers.items()}
    counter = ObjectCounter(sizes)
    for process, pending in site.loop.pending().items():
        if process in brokers:
            _count_broker(counter, process, brokers[process], pending)
        else:
            # A deployed program has the name of its job, which has a new number after each deploy.
            counter.count(_NUMBER.sub("N", process), "", [*pending, *site.held_by(process)])
    counter.count("modules", "", _module_variables())
    _count_files(sizes, site)
    _count_archive(sizes, site)
    return sizes


def _count_broker(counter: ObjectCounter, process: str, broker: Broker, pending: Iterable[object]) -> None:
    """Count a broker's objects, and those of each of its replicas separately."""
    parts = {replica: (replica, replica.log, replica.log.volumes) for replica in broker.replicas}
    counter.exclude(each for part in parts.values() for each in part)
    counter.count(process, "", [broker])
    for replica, part in parts.items():
        counter.count(process, _NUMBER.sub("N", replica.log.spec.topic), part)
    counter.count(process, "", pending)


class ObjectCounter:
    """Counts raftlog's objects by class, and the items that they hold by attribute.

    The items of nested containers, and of containers inside other libraries' objects, count for the attribute
    through which they were reached. Each object is counted once, for the first root that leads to it.
    """

    def __init__(self, sizes: Counter[Size]) -> None:
        self._sizes = sizes
        self._seen: dict[int, object] = {}
        """The objects by id. Keeping them prevents the reuse of an id."""

    def exclude(self, objects: Iterable[object]) -> None:
        """Leave out these objects, until they are passed to :meth:`count` as roots."""
        self._seen.update((id(each), each) for each in objects)

    def count(self, place: str, topic: str, roots: Iterable[object]) -> None:
        """Count everything that the roots lead to. A root may be a :class:`Variable`."""
        found: Counter[str] = Counter()
        todo = deque(each if isinstance(each, Variable) else Variable("tasks", each) for each in roots)
        self.exclude(each.value for each in todo)
        seen = self._seen
        while todo:
            name, item = todo.popleft()
            kind: type = type(item)
            children: Iterable[tuple[str, object]]
            if (owner := _raftlog_class(kind)) is not None:
                found[owner.name] += 1
                children = _attributes(item, owner)
            else:
                children = ((name, each) for each in _referents(item))
            if isinstance(item, _CONTAINERS) and not (isinstance(item, tuple) and len(item) <= _FIELDS_MAX):
                found[name] += len(item)
            elif kind is SimTask:
                found["Task"] += 1
            for child_name, value in children:
                child_kind: type = type(value)
                if child_kind not in _LEAVES and id(value) not in seen and _is_followed(child_kind):
                    seen[id(value)] = value
                    todo.append(Variable(child_name, value))
        self._sizes.update({Size(place, topic, name): count for name, count in found.items() if count})


class Variable(NamedTuple):
    """An object, and the name under which its items are counted."""

    name: str
    value: object


class _Class(NamedTuple):
    name: str
    slots: tuple[str, ...]


@cache
def _raftlog_class(kind: type) -> _Class | None:
    """Describe a class of raftlog, or a subclass of one. Return None for other classes and for containers."""
    own = next((each for each in kind.__mro__ if each.__module__.startswith("raftlog.")), None)
    if own is None or issubclass(kind, _CONTAINERS):
        return None
    slots = (slot for each in kind.__mro__ for slot in vars(each).get("__slots__", ()))
    return _Class(own.__name__, tuple(slot for slot in slots if not slot.startswith("__")))


@cache
def _is_followed(kind: type) -> bool:
    """Return False for the simulator's objects, such as the network, which connect all processes."""
    if kind.__module__.startswith("simulator.") and kind is not SimTask:
        return _raftlog_class(kind) is not None
    return not issubclass(kind, _SHARED)


def _attributes(item: object, owner: _Class) -> Iterator[tuple[str, object]]:
    for slot in owner.slots:
        yield f"{owner.name}.{slot}", getattr(item, slot, None)
    for name, value in getattr(item, "__dict__", {}).items():
        yield f"{owner.name}.{name}", value


def _referents(item: object) -> Iterable[Any]:
    if isinstance(item, FunctionType):
        return item.__closure__ or ()  # Its globals are counted with the modules.
    if isinstance(item, BuiltinFunctionType):
        return (item.__self__,)
    return gc.get_referents(item)


def _module_variables() -> Iterator[Variable]:
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("raftlog."):
            for name, value in vars(module).items():
                if isinstance(value, dict | list | set | deque) and not name.startswith("__"):
                    yield Variable(f"{module_name}.{name}", value)


def _count_files(sizes: Counter[Size], site: Site) -> None:
    for broker_id, broker in site.cluster.brokers.items():
        disk = site.cluster.disks[broker_id]
        topics = {replica_folder(each.replica_id): each.log.spec.topic for each in broker.replicas}
        for name in disk.paths():
            path = PurePosixPath(name)
            topic = next((topics[str(each)] for each in path.parents if str(each) in topics), "")
            _count_file(sizes, f"disk {broker_id}", topic, path.suffix or path.name, len(disk.content(name)))


def _count_archive(sizes: Counter[Size], site: Site) -> None:
    image = site.controllers.image
    assert image is not None
    topics = {topic.topic_id.hex(): name for name, topic in image.topics.items()}
    for name, (data, _) in site.cluster.store.objects.items():
        parts = name.partition(f"/{site.cluster.plan.cluster_name}/")[2].split("/")
        topic = next((topics[each] for each in parts if each in topics), "")
        _count_file(sizes, "archive", topic, parts[0], len(data))


def _count_file(sizes: Counter[Size], place: str, topic: str, kind: str, size_bytes: int) -> None:
    topic, kind = _NUMBER.sub("N", topic), _NUMBER.sub("N", kind)
    sizes[Size(place, topic, f"{kind} files")] += 1
    sizes[Size(place, topic, f"{kind} bytes")] += size_bytes
