"""Finds definitions in raftlog's source without importing it, which for some modules would import Ray."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from itertools import zip_longest
from typing import NamedTuple

from tools.manual import ROOT


class Definition(NamedTuple):
    """A statement that gives a name its meaning."""

    module: str
    name: str
    node: ast.stmt
    docstring: str


@cache
def parse(module: str) -> ast.Module | None:
    """None: it is no module of raftlog."""
    path = ROOT / module.replace(".", "/")
    files = [each for each in (path / "__init__.py", path.with_suffix(".py")) if each.is_file()]
    return ast.parse(files[0].read_text(encoding="utf-8")) if files and module.startswith("raftlog") else None


def definitions(module: str, body: list[ast.stmt]) -> Iterator[Definition]:
    """What a module or class defines, in its order."""
    for node, below in zip_longest(body, body[1:]):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                yield Definition(module, node.name, node, ast.get_docstring(node) or "")
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                match below:
                    case ast.Expr(value=ast.Constant(value=str(text))):
                        yield Definition(module, name, node, text)
                    case _:
                        yield Definition(module, name, node, "")


@cache
def _defined(module: str) -> dict[str, Definition]:
    """The last definition of each name, which comes after its overloads."""
    tree = parse(module)
    return {each.name: each for each in definitions(module, tree.body if tree else [])}


@cache
def find(module: str, name: str) -> Definition | None:
    """What a name means in a module, by way of its imports. None: nothing that raftlog defines."""
    tree = parse(module)
    if tree is None:
        return None
    if name in _defined(module):
        return _defined(module)[name]
    for statement in tree.body:
        is_lazy = isinstance(statement, ast.If) or getattr(statement, "name", "") == "__getattr__"
        for node in ast.walk(statement) if is_lazy else [statement]:
            if isinstance(node, ast.ImportFrom) and node.module not in (None, module):
                for alias in node.names:
                    if (alias.asname or alias.name) == name:
                        return find(node.module, alias.name)
    return None


def exported(module: str) -> list[str]:
    """The names in a module's ``__all__``."""
    found = find(module, "__all__")
    assert found is not None
    assert isinstance(found.node, ast.Assign)
    return list(ast.literal_eval(found.node.value))


@cache
def members(cls: Definition) -> dict[str, Definition]:
    """The members of a class, and then those that it inherits."""
    assert isinstance(cls.node, ast.ClassDef)
    found: dict[str, Definition] = {}
    for each in definitions(cls.module, cls.node.body):
        if not any(name.endswith(".setter") for name in decorators(each.node)):
            found[each.name] = each
    for base in cls.node.bases:
        parent = find(cls.module, ast.unparse(base).partition("[")[0])
        if parent is not None and isinstance(parent.node, ast.ClassDef):
            for name, each in members(parent).items():
                own = found.setdefault(name, each)
                found[name] = own._replace(docstring=own.docstring or each.docstring)
    return found


def decorators(node: ast.stmt) -> list[str]:
    return [ast.unparse(each) for each in getattr(node, "decorator_list", ())]


def value_of(module: str, value: ast.expr) -> str:
    """A default as text: for a constant that is a plain number or text, that instead of its name."""
    found = find(module, value.id) if isinstance(value, ast.Name) else None
    if found is not None and isinstance(found.node, ast.Assign | ast.AnnAssign) and found.node.value:
        inner = found.node.value
        if all(isinstance(each, ast.Constant | ast.BinOp | ast.operator) for each in ast.walk(inner)):
            return ast.unparse(inner)
    return ast.unparse(value)
