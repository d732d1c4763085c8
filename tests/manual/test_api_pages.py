"""Tests that the site's API pages, which mkdocstrings fills, describe every class that users get."""

from __future__ import annotations

import re

import griffe
import pytest

from tools.reference import api
from tools.reference.docstrings import Docstrings

ON_OTHER_PAGES = ("raftlog.errors", "raftlog.config", "raftlog.security.settings")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecatedSince20")  # Importing ray.serve causes it.
def test_each_class_that_a_listed_function_returns_or_a_field_holds_is_listed():
    package = griffe.load("raftlog", extensions=griffe.load_extensions(Docstrings), allow_inspection=False)
    listed = [name for names in api.names().values() for name in names]
    assert len(set(listed)) == len(listed) > 100

    def definition(path: str):
        found = package.modules_collection[path]
        return found.final_target if found.is_alias else found

    reachable = set()
    for name in listed:
        shown = [definition(name)]
        if shown[0].is_class:
            shown += [m for n, m in shown[0].all_members.items() if n[0] != "_"]
        for each in shown:
            annotation = getattr(each, "annotation", None) if not each.is_class else None
            parts = annotation.iterate() if isinstance(annotation, griffe.Expr) else ()
            paths = (part.canonical_path for part in parts if isinstance(part, griffe.ExprName))
            # The path of a type parameter has brackets.
            reachable |= {definition(path) for path in paths if re.fullmatch(r"raftlog[\w.]+", path)}

    classes = {each.path for each in reachable if each.is_class and not each.path.startswith(ON_OTHER_PAGES)}
    assert len(classes) > 50
    assert classes - {definition(name).path for name in listed} == set(), "add these to api.RETURNED"
