"""Tools such as notebooks, pydantic and documentation generators can inspect every public class."""

import importlib
import inspect
import typing
import warnings
from collections.abc import Iterator

import pytest

import raftlog


def public_classes() -> Iterator[tuple[str, type]]:
    """Yield the qualified name and the class for each class in ``raftlog`` and its public submodules."""
    for module_name in ("raftlog", *(f"raftlog.{each}" for each in sorted(raftlog._SUBMODULES))):
        module = importlib.import_module(module_name)
        defined = [
            name
            for name, value in vars(module).items()
            if not name.startswith("_") and getattr(value, "__module__", None) == module_name
        ]
        for name in getattr(module, "__all__", defined):
            value = getattr(module, name)
            if isinstance(value, type):
                yield f"{module_name}.{name}", value


with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # Ray Serve warns on import
    _CLASSES = dict(public_classes())


@pytest.mark.parametrize(
    "cls",
    [pytest.param(cls, id=name) for name, cls in _CLASSES.items()],
)
def test_signature_and_type_hints_resolve_at_runtime(cls: type) -> None:
    inspect.signature(cls)
    typing.get_type_hints(cls)
