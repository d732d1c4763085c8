"""Measures how much code a maintainer must know in order to change the broker.

``python -m tests.style.structure`` prints the measures, and ``test_structure.py`` enforces their limits. They
are computed from the source alone.
"""

import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
PACKAGE: Final = ROOT / "raftlog"

SENDING: Final = re.compile(r"(^|[._])((ask|send)(_\w+)?|(query|request)_\w+|call(_broker)?|probe)$")
"""Matches the names of functions that send a request."""
LEADER: Final = re.compile(r"^_?(known_|current_|find_)?leaders?(_of)?$")


def sources(*packages: str, containing: str) -> Iterator[tuple[str, ast.Module]]:
    """Yield the packages' files that contain a string. Parsing all files would be slow."""
    for package in packages:
        for path in sorted((PACKAGE / package).rglob("*.py")):
            if containing in (text := path.read_text()):
                yield str(path.relative_to(PACKAGE)), ast.parse(text)


def files_that_name_the_broker() -> list[str]:
    """Return the files that import the class ``Broker``, even if only as a type. Understanding such a file
    may require knowing the whole broker.
    """
    return [
        file
        for file, tree in sources("", containing="raftlog.broker.broker")
        if any(
            isinstance(node, ast.ImportFrom)
            and node.module == "raftlog.broker.broker"
            and any(each.name == "Broker" for each in node.names)
            for node in ast.walk(tree)
        )
    ]


def choices_between_brokers() -> list[str]:
    """Return the functions that compare a broker id with their own, and then either respond locally or send a
    request.
    """
    trees = sources("broker", "kafka", containing="broker_id")
    return [f"{file}: {name}" for file, tree in trees for name in choices_in(tree)]


def choices_in(tree: ast.AST) -> list[str]:
    return [
        function.name
        for function in _functions(tree)
        if any(_compares_with_own_id(node) for node in ast.walk(function)) and _sends_request(function)
    ]


def notions_of_who_leads() -> list[str]:
    """Return the functions that look up a leader's broker id, and the tables that cache it."""
    trees = sources("broker", "kafka", containing="leader")
    return [f"{file}: {name}" for file, tree in trees for name in notions_in(tree)]


def notions_in(tree: ast.AST) -> list[str]:
    functions = [
        f"{each.name}()"
        for each in _functions(tree)
        if LEADER.match(each.name) and each.returns is not None and "int" in ast.unparse(each.returns)
    ]
    tables = [
        ast.unparse(node.target)
        for node in ast.walk(tree)
        if isinstance(node, ast.AnnAssign)
        and "dict[" in ast.unparse(node.annotation)
        and LEADER.match(ast.unparse(node.target).rpartition(".")[2])
    ]
    return functions + tables


def _functions(tree: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Yield all functions and methods, except nested functions."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node
        else:
            yield from _functions(node)


def _sends_request(function: ast.AST) -> bool:
    return any(
        isinstance(node, ast.Call) and SENDING.search(ast.unparse(node.func)) is not None
        for node in ast.walk(function)
    )


def _compares_with_own_id(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Compare)
        and isinstance(node.ops[0], ast.Eq | ast.NotEq)
        and re.search(r"(host|broker|self|session)\._?broker_id$", ast.unparse(node.comparators[0]))
        is not None
    )


def lines() -> int:
    """Return the number of lines in ``raftlog/``."""
    return sum(len(path.read_text().splitlines()) for path in PACKAGE.rglob("*.py"))


MEASURES: Final[dict[str, Callable[[], list[str]]]] = {
    "files that name the class Broker": files_that_name_the_broker,
    "choices between here and another broker": choices_between_brokers,
    "notions of who leads": notions_of_who_leads,
}


def main() -> None:
    for name, measure in MEASURES.items():
        found = measure()
        print(f"{name}: {len(found)}")
        print("".join(f"    {each}\n" for each in found), end="")
    print(f"lines: {lines():,}")


if __name__ == "__main__":
    main()
