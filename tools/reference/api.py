"""Generates the Python API reference, which has the signature and docstring of each exported name."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from tools.manual import anchor
from tools.reference import errors, source
from tools.reference.api_subjects import SUBJECTS, place_of
from tools.reference.markdown import FindLink, code, inline, joined, linked, prose
from tools.reference.source import Definition

_MAIN: Final = "api.md"
"""The index of the blocking API, whose names are described on the pages of ``SUBJECTS``."""
_LOG: Final = "raftlog.Log"
_TYPES: Final = "api-types.md"
_TITLES: Final = {
    **{page: subject.title for page, subject in SUBJECTS.items()},
    "api-aio.md": "Asynchronous API",
    "api-serve.md": "API for Ray Serve",
    "api-testing.md": "API for tests",
    _TYPES: "Types that functions return",
}
MODULES: Final = {
    "raftlog": _MAIN,
    "raftlog.schemas": _MAIN,
    "raftlog.windows": _MAIN,
    "raftlog.agg": _MAIN,
    "raftlog.joins": _MAIN,
    "raftlog.backups": _MAIN,
    "raftlog.aio": "api-aio.md",
    "raftlog.serve": "api-serve.md",
    "raftlog.testing": "api-testing.md",
}
"""Maps each module that has an ``__all__`` to the page that documents or indexes it."""
_EXTRA_NAMES: Final = {
    "raftlog.serde": (_MAIN, ("json", "string", "pydantic", "msgspec", "Serde")),
    "raftlog.testing.pytest_plugin": (
        "api-testing.md",
        ("raftlog_cluster", "raftlog_log", "raftlog_connected", "raftlog_topic"),
    ),
}
_INTRODUCTIONS: Final = {
    _MAIN: "This page lists the functions and classes of the `raftlog` package by subject. There are "
    "separate pages for [asyncio](api-aio.md), [Ray Serve](api-serve.md), [tests](api-testing.md), "
    "[returned types](api-types.md), [settings](settings.md) and [errors](errors.md).",
    **{
        page: f"This page describes {subject.summary}. The [index](api.md) lists the rest of the API, "
        "including the other methods of `Log`."
        for page, subject in SUBJECTS.items()
    },
    "api-serve.md": "This page describes `raftlog.serve`. To use it, install raftlog with the extra `serve`.",
    "api-testing.md": "This page describes `raftlog.testing`, which runs a real cluster without Ray, or a "
    "function with state without a cluster, and raftlog's pytest fixtures. "
    "pytest finds the fixtures automatically once raftlog is installed.",
    _TYPES: "The functions of the [API](api.md) return objects of these types. Do not create such objects "
    "yourself.",
}
_INTERNAL: Final = {
    "BatchDelivery": ("stand_for", "when_sent"),
    "Bootstrap": ("credentials",),
    "Consumer": ("member", "positions_for_commit"),
    "Registry": ("connection",),
}
"""Members to leave out of the reference. They have no underscore, but only raftlog itself uses them."""
_OPAQUE: Final = ("Join",)
"""Classes whose objects programs only pass along. All their members are for raftlog itself."""
_DOCUMENTED_ELSEWHERE: Final = ("raftlog.errors", "raftlog.config", "raftlog.security.settings")
"""Modules whose classes are documented on other reference pages."""
_WIDTH: Final = 80
_PROTOCOLS: Final = {
    "__enter__": "`with`",
    "__aenter__": "`async with`",
    "__iter__": "`for`",
    "__aiter__": "`async for`",
    "__await__": "`await`",
    "__len__": "`len()`",
    "__getitem__": "`[…]`",
    "__contains__": "`in`",
}


class Entry(NamedTuple):
    """One documented name on a page of the API reference."""

    page: str
    title: str
    definition: Definition


def pages() -> dict[str, str]:
    """Return the Markdown of each API page, by file name."""
    entries = list(_exported())
    entries = _divided_by_subject(entries) + _returned_types(entries)
    shown = [each for entry in entries for each in (entry, *_methods(entry))]
    made = {_MAIN: joined(_index(entries))}
    for page, title in _TITLES.items():
        introduction = _INTRODUCTIONS.get(page) or prose(_module_docstring("raftlog.aio"))
        sections = (text for entry in entries if entry.page == page for text in _section(entry, shown))
        made[page] = joined([f"# {title}", introduction, *sections])
    return made


def _divided_by_subject(entries: list[Entry]) -> list[Entry]:
    """Move the blocking API's entries to their subjects' pages, with an entry for each method of ``Log``."""
    blocking = [each for each in entries if each.page == _MAIN]
    blocking += _all_methods(next(each for each in blocking if each.title == _LOG))
    blocking.sort(key=lambda each: place_of(each.title))
    placed = [each._replace(page=place_of(each.title)[0]) for each in blocking]
    return placed + [each for each in entries if each.page != _MAIN]


def _index(entries: list[Entry]) -> Iterator[str]:
    """Yield the paragraphs of the page that links to every name of the blocking API.

    Each name has an anchor there, so that a link such as ``api.md#logqueue`` works whatever its subject is.
    """

    def link(entry: Entry, text: str) -> str:
        return f'<a id="{anchor(entry.title)}"></a>' + linked(text, f"{entry.page}#{anchor(entry.title)}")

    def line(entry: Entry) -> str:
        methods = ", ".join(link(each, each.definition.name) for each in _methods(entry))
        return f"- {link(entry, entry.title)}" + (f": {methods}" if methods else "")

    yield from ("# Python API", _INTRODUCTIONS[_MAIN])
    for page, subject in SUBJECTS.items():
        yield f"## {subject.title}"
        yield f"[This part]({page}) describes {subject.summary}."
        yield "\n".join(line(each) for each in entries if each.page == page)


def _module_docstring(module: str) -> str:
    tree = source.parse(module)
    assert tree is not None
    return ast.get_docstring(tree) or ""


def _exported() -> Iterator[Entry]:
    """Yield the exported names of each module: functions in source order, then ``Log``, then other
    classes.
    """
    named = {
        module: (page, tuple(source.exported(module))) for module, page in MODULES.items()
    } | _EXTRA_NAMES
    for module, (page, names) in named.items():
        entries = []
        for name in names:
            found = source.find(module, name)
            if found is None and (name.startswith("__") or source.parse(f"{module}.{name}")):
                continue  # the name is __version__ or a submodule
            if found is None:
                raise LookupError(f"cannot find the definition of {module}.{name}")
            if not found.module.endswith(".errors"):
                prefix = "" if module.endswith("pytest_plugin") else f"{module}."
                entries.append(Entry(page, prefix + name, found._replace(name=name)))
        yield from sorted(entries, key=partial(_sort_key, module))


def _sort_key(module: str, entry: Entry) -> tuple[int, int]:
    found = entry.definition
    if isinstance(found.node, ast.ClassDef):
        return 2, found.name != "Log"
    return found.module != module, found.node.lineno


def _returned_types(entries: list[Entry]) -> list[Entry]:
    """Return the unexported classes that users can reach from ``entries`` through return types and fields."""
    known = {each.definition.node for each in entries}
    waiting, found = [each.definition for each in entries], []
    while waiting:
        each = waiting.pop()
        if isinstance(each.node, ast.ClassDef):
            waiting += _public(each).values()
        annotation = getattr(each.node, "returns", None) or getattr(each.node, "annotation", None)
        for name in re.findall(r"\w+", ast.unparse(annotation) if annotation else ""):
            named = source.find(each.module, name)
            if named is not None and isinstance(named.node, ast.ClassDef) and named.node not in known:
                known.add(named.node)
                if named.module not in _DOCUMENTED_ELSEWHERE:
                    found.append(Entry(_TYPES, named.name, named))
                    waiting.append(named)
    return sorted(found, key=lambda each: (each.title, each.definition.module))


def _public(cls: Definition) -> dict[str, Definition]:
    if cls.name in _OPAQUE:
        return {}
    internal = _INTERNAL.get(cls.name, ())
    return {
        name: each for name, each in source.members(cls).items() if name[0] != "_" and name not in internal
    }


def _methods(entry: Entry) -> list[Entry]:
    """Return the methods to show below a class. The methods of ``Log`` are shown by subject instead."""
    return [] if entry.title == _LOG else _all_methods(entry)


def _all_methods(entry: Entry) -> list[Entry]:
    if not isinstance(entry.definition.node, ast.ClassDef):
        return []
    return [
        Entry(entry.page, f"{entry.definition.name}.{name}", each)
        for name, each in _public(entry.definition).items()
        if isinstance(each.node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]


def _find_link(shown: list[Entry], entry: Entry, name: str) -> str | None:
    """Return the link target for a name in the docstring of ``entry`` or its methods, or None if it has
    none.
    """
    if name.rpartition(".")[2] in errors.classes():
        return f"errors.md#{anchor(name.rpartition('.')[2])}"
    is_absolute = name.startswith("raftlog.")
    here = "api-aio.md" if "aio" in name else _MAIN if is_absolute else entry.page
    owner = "Log" if entry.title.startswith("Log.") else entry.definition.name
    words = name.split(".")
    for ending in (f"{owner}.{name}", ".".join(words[-2:]), words[-1]):
        for page in (here, *SUBJECTS, _TYPES):
            for each in shown:
                is_named = each.title.startswith("raftlog.") and each.definition.name == ending
                if each.page == page and (each.title == ending or is_named):
                    return f"{page}#{anchor(each.title)}"
    return None


def _section(entry: Entry, shown: list[Entry]) -> Iterator[str]:
    found, find = entry.definition, partial(_find_link, shown, entry)
    yield f"## `{entry.title}`"
    if not isinstance(found.node, ast.ClassDef):
        yield from (code(_signature(found)), prose(found.docstring, find))
        return
    members = source.members(found)
    if "__init__" in members and "Args:" in found.docstring and entry.page != _TYPES:
        yield code(_signature(members["__init__"]._replace(name=found.name)))
    text = found.docstring
    if entry.title == _LOG:
        # The docstring lists the members without roles, which would make `help()` hard to read.
        text = re.sub(r"``(\w+)``", r":meth:`\1`", text)
    yield prose(text, find)
    uses = [word for name, word in _PROTOCOLS.items() if name in members]
    yield f"Objects of this class support {', '.join(uses)}." if uses else ""
    fields = "\n".join(_fields(_public(found), find))
    yield f"**Fields:**\n\n{fields}" if fields else ""
    blocking = {each.title: each.definition.docstring for each in shown if each.page in SUBJECTS}
    for method in _methods(entry):
        text = method.definition.docstring
        if entry.page not in SUBJECTS and "\n\n" in text and blocking.get(method.title) == text:
            text = f"See :meth:`raftlog.{method.title}`, which works in the same way."
        yield from (f"### `{method.title}`", code(_signature(method.definition)), prose(text, find))


def _fields(members: dict[str, Definition], find: FindLink) -> Iterator[str]:
    for name, each in members.items():
        if isinstance(each.node, ast.AnnAssign | ast.Assign):
            kind = f" (`{ast.unparse(each.node.annotation)}`)" if isinstance(each.node, ast.AnnAssign) else ""
            description = f": {inline(each.docstring, find)}" if each.docstring else ""
            yield f"- `{name}`{kind}{description}"


def _signature(found: Definition) -> str:
    node = found.node
    if isinstance(node, ast.AnnAssign):
        return f"{found.name}: {ast.unparse(node.annotation)}"
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return found.name
    returns = ast.unparse(node.returns) if node.returns else "None"
    if any(each.endswith("property") for each in source.decorators(node)):
        return f"{found.name}: {returns}"
    start = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}def {found.name}("
    start, end = (f"{found.name}(", ")") if node.name == "__init__" else (start, f") -> {returns}")
    parameters = [each for each in _parameters(found.module, node.args) if each not in ("self", "cls")]
    line = start + ", ".join(parameters) + end
    return line if len(line) <= _WIDTH else "\n".join([start, *(f"    {each}," for each in parameters), end])


def _parameters(module: str, given: ast.arguments) -> Iterator[str]:
    def one(argument: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(argument) + ("" if default is None else f" = {source.value_of(module, default)}")

    positional = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(positional) - len(given.defaults)), *given.defaults]
    for number, (argument, default) in enumerate(zip(positional, defaults, strict=True), 1):
        yield one(argument, default)
        if number == len(given.posonlyargs):
            yield "/"
    if given.vararg or given.kwonlyargs:
        yield f"*{ast.unparse(given.vararg) if given.vararg else ''}"
    yield from map(one, given.kwonlyargs, given.kw_defaults, strict=False)
    if given.kwarg:
        yield f"**{ast.unparse(given.kwarg)}"
