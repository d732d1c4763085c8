"""Finds definitions by parsing raftlog's source code, because importing some modules would import Ray."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from itertools import zip_longest
from typing import NamedTuple

from tools.manual import ROOT


class Definition(NamedTuple):
    """A function, class or assignment that defines a name, together with its docstring."""

    module: str
    name: str
    node: ast.stmt
    docstring: str


@cache
def parse(module: str) -> ast.Module | None:
    """Return the syntax tree of a module, or None if it is not a raftlog module."""
    path = ROOT / module.replace(".", "/")
    files = [each for each in (path / "__init__.py", path.with_suffix(".py")) if each.is_file()]
    return ast.parse(files[0].read_text(encoding="utf-8")) if files and module.startswith("raftlog") else None


def definitions(module: str, body: list[ast.stmt]) -> Iterator[Definition]:
    """Yield the definitions in the body of a module or class, in source order."""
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
    """Return a module's definitions by name. The last one wins, so an implementation hides its overloads."""
    tree = parse(module)
    return {each.name: each for each in definitions(module, tree.body if tree else [])}


@cache
def find(module: str, name: str) -> Definition | None:
    """Resolve a name in a module, following imports. Return None if raftlog does not define it."""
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
    """Return the names in a module's ``__all__``."""
    found = find(module, "__all__")
    assert found is not None
    assert isinstance(found.node, ast.Assign)
    return list(ast.literal_eval(found.node.value))


@cache
def members(cls: Definition) -> dict[str, Definition]:
    """Return the members of a class by name, followed by its inherited members."""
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
    """Format a default value, replacing the name of a simple number or string constant with its value."""
    found = find(module, value.id) if isinstance(value, ast.Name) else None
    if found is not None and isinstance(found.node, ast.Assign | ast.AnnAssign) and found.node.value:
        inner = found.node.value
        if all(isinstance(each, ast.Constant | ast.BinOp | ast.operator) for each in ast.walk(inner)):
            return ast.unparse(inner)
    return ast.unparse(value)
