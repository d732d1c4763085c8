"""contributing/LAYOUTS.md has the fields of everything that is stored or sent as a msgpack array.

``python -m tests.test_layouts_doc`` regenerates the page.
"""

import types
import typing
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from typing import Any, Final

import msgspec

from raftlog.archive import cuts
from raftlog.broker.replication import message_codec
from raftlog.model.volume import Volume
from raftlog.net import handshake, rpc
from raftlog.net.catalogue import ONE_WAY, REQUESTS
from raftlog.processing.aggregates import blocks
from raftlog.processing.joins import operators as joins
from raftlog.processing.stored_state import layout as state_layout
from raftlog.raft.types import AppendRequest, HardState
from raftlog.state import groups
from raftlog.state.command import SnapshotStruct
from raftlog.storage.background_process import _Response
from raftlog.storage.volumes import bundles, compaction, volume_list
from raftlog.storage.volumes.inputs import SealedSegment
from tests.format_kit import FILES, MACHINES, fields

PAGE: Final = Path(__file__).parents[1] / "contributing" / "LAYOUTS.md"

HEAD: Final = """\
# Layouts

This page lists, in order, the fields of everything that raftlog stores or sends as a
[msgpack](https://msgpack.org) array. [FORMAT.md](FORMAT.md) describes the bytes around these arrays. The
modules named above each table explain what the fields mean. The page is generated from the code:
`python -m tests.test_layouts_doc` regenerates it.

| notation | meaning |
| --- | --- |
| `epoch` | an integer |
| `name: str` | a string; `bytes`, `bool` and `float` likewise, and `any` is any value |
| `user: str?` | a string or nil |
| `[str…]` | an array of any number of strings |
| `[str, int]` | an array of a string and an integer |
| `{str: int}` | a map from strings to integers |
| `users: [User…]` | an array of Users, whose fields are in the section's second table |
| `number=0` | 0 if the array ends before this field, as it may if an older release wrote it |
"""


INSIDE: Final = {
    HardState,
    AppendRequest,
    groups.Pending,
    compaction._Request,
    SealedSegment,
    _Response,
    message_codec._Rows,
    joins._Body,
    blocks.Block,
    blocks.Table,
    state_layout.Summary,
}
"""Structs that the page omits, because they stay in memory, pass only between the processes of one broker, or
are described in FORMAT.md.
"""

_PLAIN: Final = {int: "int", str: "str", bytes: "bytes", bool: "bool", float: "float", Any: "any"}


# -- one layout ----------------------------------------------------------------------------------------------


def notation(kind: Any, parts: dict[type, None]) -> str:
    """Return the page's notation for a type. Types that have fields of their own are added to ``parts``."""
    if kind in _PLAIN:
        return _PLAIN[kind]
    origin, args = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        (one,) = (each for each in args if each is not types.NoneType)
        return f"{notation(one, parts)}?"
    if origin is dict:
        return f"{{{notation(args[0], parts)}: {notation(args[1], parts)}}}"
    if origin is tuple and args[-1] is not Ellipsis:
        return f"[{', '.join(notation(each, parts) for each in args)}]"
    if origin is not None:
        assert issubclass(origin, Sequence), kind
        return f"[{notation(args[0], parts)}…]"
    parts.setdefault(kind)
    return str(kind.__name__)


def layout(cls: type, parts: dict[type, None]) -> str:
    """Format the fields of a type, or the values of an enum."""
    if issubclass(cls, IntEnum):
        return ", ".join(f"{each.value} {each.name}" for each in cls)
    found = []
    for name, kind, default in fields(cls):
        text = notation(kind, parts)
        shown = name if text == "int" else f"{name}: {text}"
        found.append(shown if default is msgspec.NODEFAULT else f"{shown}={_value(default)}")
    return f"`{', '.join(found)}`" if found else "none"


def _value(default: Any) -> str:
    return msgspec.json.encode(default).decode().replace("null", "nil")


# -- tables --------------------------------------------------------------------------------------------------


def table(*rows: Sequence[object]) -> str:
    """Format a Markdown table. The first row is its header."""
    head, *others = rows
    lines = [head, ["---"] * len(head), *others]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def parts_of(parts: dict[type, None], known: Iterable[type]) -> list[tuple[str, str]]:
    """Return a table row for each type in ``parts`` and for the types nested in those, except ``known``
    types.
    """
    rows: dict[type, tuple[str, str]] = {}
    while missing := [each for each in parts if each not in rows and each not in known]:
        for each in missing:
            rows[each] = each.__name__, layout(each, parts)
    assert len({name for name, _ in rows.values()}) == len(rows), "two types in one table have the same name"
    return list(rows.values())


def source(*modules: Any) -> str:
    """Format the paths of the modules that explain the fields."""
    return ", ".join(f"`{each.__name__.replace('.', '/')}.py`" for each in modules)


def machine_section(title: str) -> str:
    """Return the section on a state machine's commands and snapshots."""
    module, codec = MACHINES[title]
    parts: dict[type, None] = {}
    commands = list(codec._types.values())
    rows: list[tuple[object, ...]] = [("type", "command", "level", "fields")]
    for each in commands:
        number = f"{each.type}" if each.version == 1 else f"{each.type}, version {each.version}"
        rows.append((number, each.__name__, each.needs_level, layout(each, parts)))
    states = import_module(module.__name__.removesuffix("_commands"))
    rows.append(("", f"snapshot, version {states._SNAPSHOT_VERSION}", "", layout(states._Snapshot, parts)))
    others = parts_of(parts, commands)
    where = source(*dict.fromkeys((states, module)))
    return f"## {title}\n\n{where}\n\n{table(*rows)}\n\n{table(('nested type', 'fields'), *others)}"


def files_section() -> str:
    """Return the section on the bodies of checked files."""
    parts: dict[type, None] = {}
    rows = [(name, source(module), layout(cls, parts)) for name, (module, cls) in FILES.items()]
    rows.append(("a bundle of volumes", source(bundles), layout(bundles.BundleContent, parts)))
    rows.append(("VOLUMES", source(volume_list), f"`{notation(tuple[Volume, ...], parts)}`"))
    rows.append(
        ("the index at the end of a tail", source(cuts), f"`{notation(tuple[cuts.Piece, ...], parts)}`")
    )
    others = table(("nested type", "fields"), *parts_of(parts, ()))
    return f"## Files\n\n{table(('file', 'module', 'fields'), *rows)}\n\n{others}"


def requests_section() -> str:
    """Return the section on request headers, responses and one-way messages."""
    parts: dict[type, None] = {}
    rows: list[tuple[object, ...]] = [("api", "request", "fields", "response fields")]
    for api, cls in sorted((ONE_WAY | REQUESTS).items()):
        response = layout(cls.response, parts) if api in REQUESTS else "no response"
        rows.append((api, cls.__name__.removesuffix("Request"), layout(cls, parts), response))
    others = parts_of(parts, ())
    modules = {import_module(each.__module__) for each in REQUESTS.values()}
    where = source(*sorted(modules, key=lambda module: str(module.__name__)))
    return f"## Requests\n\n{where}\n\n{table(*rows)}\n\n{table(('nested type', 'fields'), *others)}"


def messages_section() -> str:
    """Return the sections on the handshake, errors and Raft messages."""
    parts: dict[type, None] = {}
    rows = [
        (each.__name__, layout(each, parts)) for each in (handshake.Hello, handshake.Proof, rpc.WireError)
    ]
    raft: list[tuple[object, ...]] = [("tag", "message", "fields")]
    (kinds,) = typing.get_args(msgspec.structs.fields(message_codec._Rows)[0].type)
    for each in sorted(typing.get_args(kinds), key=lambda kind: int(kind.__struct_config__.tag)):
        name = "AppendRequest" if each is message_codec._AppendRow else each.__name__
        raft.append((each.__struct_config__.tag, name, layout(each, parts)))
    others = table(("nested type", "fields"), *parts_of(parts, ()))
    return (
        f"## Handshake and errors\n\n{source(handshake, rpc)}\n\n{table(('header', 'fields'), *rows)}\n\n"
        '<a id="messages-of-raft"></a>\n\n'
        "## Raft messages\n\n`raftlog/raft/types.py`. Each message begins with its tag.\n\n"
        f"{table(*raft)}\n\n{others}"
    )


def page() -> str:
    machines = (machine_section(title) for title in MACHINES)
    return (
        "\n\n".join([HEAD.rstrip(), *machines, files_section(), requests_section(), messages_section()])
        + "\n"
    )


# -- tests ---------------------------------------------------------------------------------------------------


def test_the_page_shows_what_is_written_today() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), (
        "LAYOUTS.md is out of date: run python -m tests.test_layouts_doc"
    )


def array_structs(cls: type[msgspec.Struct]) -> Iterator[type[msgspec.Struct]]:
    """Yield all direct and indirect subclasses that have fields and are encoded as arrays."""
    for each in cls.__subclasses__():
        if each.__struct_config__.array_like and each.__struct_fields__:
            yield each
        yield from array_structs(each)


def test_nothing_that_is_stored_or_sent_is_missing() -> None:
    for name in ("state", "storage"):
        package = import_module(f"raftlog.{name}")
        for module in walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
    assert len(MACHINES) == len({*array_structs(SnapshotStruct)})
    text = page()
    for each in {*array_structs(msgspec.Struct)} - INSIDE - {*array_structs(SnapshotStruct)}:
        if each.__module__.startswith("raftlog.") and not each.__subclasses__():
            assert layout(each, {}) in text, (
                f"{each} is missing from LAYOUTS.md: add it to page(), or exempt it in INSIDE"
            )


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
