"""Generates the blocking admin methods of ``raftlog.Log`` from the async ones of ``raftlog.aio.Log``.

Only the async methods are written by hand. Run ``python -m tools.make_blocking`` after changing them.
"""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ADMIN = Path(__file__).parents[1] / "raftlog" / "client" / "admin"
OUTPUT_PATH = ADMIN / "sync_methods.py"
SOURCES = {
    "topics": "TopicMethods",
    "groups": "GroupMethods",
    "queues": "QueueMethods",
    "schedules": "ScheduleMethods",
    "transactions": "TransactionMethods",
    "security": "SecurityMethods",
    "points": "PointMethods",
    "consents": "ConsentMethods",
}
PROPERTIES = ("kafka_servers",)
HEAD = '''"""The methods with which ``raftlog.Log`` administers a cluster. They wait for asynchronous ones.

This file is made by ``python -m tools.make_blocking``. Change the asynchronous methods instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, TypeVar
from raftlog.client.admin.methods import OfCluster
{imports}

if TYPE_CHECKING:
    {types}

T = TypeVar("T")


class AllMethods({bases}, OfCluster):
    """The asynchronous methods, for one client."""


class BlockingMethods(ABC):
    """What a Log can do with a cluster."""

    @abstractmethod
    def _admin(self) -> AllMethods:
        """The asynchronous methods for this process's client."""

    @abstractmethod
    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the result."""
'''


def generate() -> str:
    """Return the source code of the generated module."""
    methods: list[str] = []
    imports = {f"from raftlog.client.admin.{module} import {name}" for module, name in SOURCES.items()}
    types: set[str] = set()
    for module, name in SOURCES.items():
        text = (ADMIN / f"{module}.py").read_text()
        tree = ast.parse(text)
        here = {each.name for each in tree.body if isinstance(each, ast.ClassDef)}
        here |= {ast.unparse(each.target) for each in tree.body if isinstance(each, ast.AnnAssign)}
        known = dict.fromkeys(here, f"raftlog.client.admin.{module}")
        at_run_time, for_types = known | dict(imported(tree.body)), dict(imported(type_imports(tree)))
        (cls,) = (each for each in tree.body if isinstance(each, ast.ClassDef) and each.name == name)
        for method in cls.body:
            if not isinstance(method, ast.AsyncFunctionDef) or method.name.startswith("_"):
                continue
            methods.append(blocking(method, text.splitlines()))
            for each in (*ast.walk(method.args), *ast.walk(method.returns or method)):
                if isinstance(each, ast.Name) and each.id in at_run_time:
                    imports.add(f"from {at_run_time[each.id]} import {each.id}")
                elif isinstance(each, ast.Name) and each.id in for_types:
                    types.add(f"from {for_types[each.id]} import {each.id}")
    head = HEAD.format(
        imports="\n".join(sorted(imports)),
        types="\n    ".join(sorted(types)),
        bases=", ".join(SOURCES.values()),
    )
    return formatted("\n".join([head, *methods]))


def type_imports(tree: ast.Module) -> list[ast.stmt]:
    """Return the statements inside the module's ``if TYPE_CHECKING`` blocks."""
    return [line for each in tree.body if isinstance(each, ast.If) for line in each.body]


def imported(lines: list[ast.stmt]) -> Iterator[tuple[str, str]]:
    """Yield (name, module) for each name that a ``from`` import in ``lines`` imports."""
    for line in lines:
        if isinstance(line, ast.ImportFrom):
            yield from ((each.name, str(line.module)) for each in line.names)


def blocking(method: ast.AsyncFunctionDef, lines: list[str]) -> str:
    """Return the source code of a blocking method that calls the async ``method`` and waits for its
    result.
    """
    documented = method.body[0]
    head = "\n".join(lines[method.lineno - 1 : documented.end_lineno]).replace("async def", "def", 1)
    places = [each.arg for each in method.args.args[1:]]
    names = [f"{each.arg}={each.arg}" for each in method.args.kwonlyargs]
    returns = "" if ast.unparse(method.returns or method) == "None" else "return "
    above = "    @property\n" if method.name in PROPERTIES else ""
    call = f"self._call(self._admin().{method.name}({', '.join(places + names)}))"
    return f"{above}{head}\n        {returns}{call}\n"


def formatted(text: str) -> str:
    """Sort the imports of the source code and format it with ruff."""
    for command in (["check", "--select", "I", "--fix", "--quiet"], ["format", "--quiet"]):
        ruff = [sys.executable, "-m", "ruff", *command, "--stdin-filename", str(OUTPUT_PATH), "-"]
        text = subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout
    return text


if __name__ == "__main__":
    OUTPUT_PATH.write_text(generate())
