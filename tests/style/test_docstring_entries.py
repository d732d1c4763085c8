"""The entries under ``Args:`` and ``Attributes:`` in a docstring name arguments or attributes that exist."""

import ast
import re
from collections.abc import Iterator

from tests.style.structure import sources

_SECTION = re.compile(r"^(?:Args|Attributes):\n(?P<entries>(?:(?: {4}.*)?(?:\n|$))+)", re.MULTILINE)
_ENTRY = re.compile(r"^ {4}(?P<names>[*\w]+(?:, [*\w]+)*):", re.MULTILINE)
_BASES_WITHOUT_MEMBERS = {"NamedTuple", "Generic", "Protocol", "Struct", "msgspec.Struct"}
Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


def documented_names(definition: Definition) -> Iterator[str]:
    for section in _SECTION.finditer(ast.get_docstring(definition) or ""):
        for entry in _ENTRY.finditer(section["entries"]):
            yield from (name.lstrip("*") for name in entry["names"].split(", "))


def defined_names(definition: Definition) -> set[str] | None:
    """Return the arguments or attributes of a definition, or None if it may have further ones."""
    if not isinstance(definition, ast.ClassDef):
        if definition.args.kwarg is not None:
            return None
        return {node.arg for node in ast.walk(definition.args) if isinstance(node, ast.arg)}

    if {ast.unparse(base).partition("[")[0] for base in definition.bases} - _BASES_WITHOUT_MEMBERS:
        return None

    names = set()
    for member in definition.body:
        if isinstance(member, ast.AnnAssign | ast.Assign):
            names |= {node.id for node in ast.walk(member) if isinstance(node, ast.Name)}
        elif isinstance(member, Definition):
            names.add(member.name)
            names |= {node.attr for node in ast.walk(member) if is_attribute_of_self(node)}
            if member.name in ("__init__", "__new__"):
                if (arguments := defined_names(member)) is None:
                    return None
                names |= arguments
    return names


def is_attribute_of_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "self"


def stale_entries(tree: ast.AST) -> Iterator[str]:
    """Yield the stale entries of a module's or a class's definitions, without entering functions."""
    for definition in tree.body:
        if not isinstance(definition, Definition):
            continue
        documented = list(documented_names(definition))
        if documented and (defined := defined_names(definition)) is not None:
            yield from (f"{definition.name}: {name}" for name in documented if name not in defined)
        if isinstance(definition, ast.ClassDef):
            yield from stale_entries(definition)


def test_no_entry_names_something_that_was_renamed():
    trees = dict(sources("", containing="Args:\n")) | dict(sources("", containing="Attributes:\n"))
    assert [f"{file}: {entry}" for file, tree in trees.items() for entry in stale_entries(tree)] == []


def test_stale_entries_are_found():
    source = '''
class Table:
    """A table.

    Attributes:
        rows, keys: The contents.
    """

    def load(self, timeout_s):
        """Load the rows.

        Args:
            timeout: The timeout.
        """
        self.rows = []
'''
    assert list(stale_entries(ast.parse(source))) == ["Table: keys", "load: timeout"]
