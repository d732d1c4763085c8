"""Tests that the API pages, which mkdocstrings fills, list every public name."""

from __future__ import annotations

import importlib
import inspect
import re
from collections import Counter
from collections.abc import Iterator

import griffe
import pytest

import raftlog
from tools import manual
from tools.reference.docstrings import Docstrings

DIRECTIVES = [
    found
    for page in sorted(manual.REFERENCE.glob("api-*.md"))
    for found in re.findall(r"(?m)^::: (\S+)\n(    options: .*)?", manual.read(page))
]
"""Each name that a page lists, with its options."""
LISTED = [name for name, _ in DIRECTIVES]
MODULES = ("schemas", "windows", "agg", "joins", "backups", "aio", "serve", "testing")
ON_OTHER_PAGES = ("raftlog.errors", "raftlog.config", "raftlog.security.settings")


def exported(module_name: str) -> Iterator[str]:
    """Yield the names in a module's ``__all__``, except submodules, errors and the version."""
    module = importlib.import_module(module_name)
    for name in module.__all__:
        value = getattr(module, name)
        is_error = getattr(value, "__module__", "").endswith(".errors")
        if not (name.startswith("__") or inspect.ismodule(value) or is_error):
            yield f"{module_name}.{name}"


def test_each_member_of_log_is_listed_and_nothing_is_listed_twice():
    assert {f"raftlog.Log.{name}" for name in dir(raftlog.Log) if not name.startswith("_")} <= set(LISTED)
    assert [name for name, count in Counter(LISTED).items() if count > 1] == []


# Importing ray.serve causes this warning.
@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecatedSince20")
def test_each_exported_name_is_listed():
    modules = ["raftlog", *(f"raftlog.{name}" for name in MODULES)]
    names = [name for module in modules for name in exported(module)]
    assert len(names) > 100
    assert [name for name in names if name not in LISTED] == []


@pytest.mark.slow
def test_each_class_that_a_listed_function_returns_or_a_field_holds_is_listed():
    package = griffe.load("raftlog", extensions=griffe.load_extensions(Docstrings), allow_inspection=False)

    def definition(path: str):
        found = package.modules_collection[path]
        return found.final_target if found.is_alias else found

    reachable = set()
    for name, options in DIRECTIVES:
        shown = [definition(name)]
        if shown[0].is_class and "members: false" not in options:
            hidden = re.findall(r"\w+", options)
            shown += [m for n, m in shown[0].all_members.items() if n[0] != "_" and n not in hidden]
        for each in shown:
            annotation = getattr(each, "annotation", None) if not each.is_class else None
            parts = annotation.iterate() if isinstance(annotation, griffe.Expr) else ()
            paths = (part.canonical_path for part in parts if isinstance(part, griffe.ExprName))
            # The path of a type parameter has brackets.
            reachable |= {definition(path) for path in paths if re.fullmatch(r"raftlog[\w.]+", path)}

    classes = {each.path for each in reachable if each.is_class and each.module.path not in ON_OTHER_PAGES}
    assert len(classes) > 50
    assert classes - {definition(name).path for name in LISTED} == set(), "add these to api-types.md"
