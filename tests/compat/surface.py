"""Records the public surface that programs, scripts and dashboards depend on: names, arguments, settings,
errors, commands, flags and metrics. docs/operate/upgrade.md promises to keep them.

``make surface`` runs this file to record the surface of the version in pyproject.toml, together with the
fields of ``--json``. ``test_released_api.py`` compares the current surface with every recorded one.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import re
import subprocess
import sys
import textwrap
import tomllib
from annotationlib import Format
from collections.abc import Iterator
from dataclasses import is_dataclass
from enum import EnumType
from functools import cache
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints
from unittest.mock import Mock

import typer
from pydantic import TypeAdapter
from pydantic.errors import PydanticInvalidForJsonSchema

import raftlog
from raftlog.config import ProcessConfig, Settings
from raftlog.config.environment import Environment
from raftlog.errors import RaftlogError
from raftlog.telemetry import catalogue
from tools.reference.settings import TEST_HOOKS

HERE = Path(__file__).parent
UNEXPORTED = {"raftlog.data.spans": ("Offsets",), "raftlog.data.streaming": ("DatasetStream",)}
"""Classes that programs may import from the modules that define them."""
RETURNED = "returned "
"""The name prefix for a class that programs receive but never import. Such a class may move to another
module.
"""
OPAQUE = ("Bootstrap", "Connection", "MemberIdentity")
"""Classes that programs only pass along, so their members are not recorded."""
UNNAMED = {"Console": "raftlog.console.server", "TaskQueueConfig": "raftlog.serve.settings"}
"""Classes that no annotation refers to: the result of ``raftlog.console()``, and the settings in Serve's
``adapter_config``.
"""
PROTOCOLS = re.compile(r"__(a?(enter|exit|iter|next)|await|bool|call|contains|getitem|len)__")
"""The special methods that programs call through syntax, such as ``with`` or ``for``."""


def surface() -> dict[str, Any]:
    """Return the whole public surface as JSON data."""
    metrics = [each for each in vars(catalogue).values() if isinstance(each, catalogue.Metric)]
    plugin = importlib.import_module("raftlog.testing.pytest_plugin")
    return {
        "api": {name: described(each) for name, each in by_name().items()},
        "commands": dict(commands(command_line())),
        "fixtures": {name: {} for name, each in vars(plugin).items() if "Fixture" in type(each).__name__},
        "variables": {name: {} for name in variables()},
        "metrics": {each.name: {"kind": each.kind.value, "tags": list(each.tags)} for each in metrics},
    }


def public_modules() -> list[str]:
    """Return the names of the package and of the modules that it exports.

    ``raftlog.console`` is left out, because it is a callable module that programs use only as a function.
    """
    exported = (getattr(raftlog, name) for name in raftlog.__all__)
    return ["raftlog", *(each.__name__ for each in exported if inspect.ismodule(each) and not callable(each))]


def variables() -> list[str]:
    """Return the names of the environment variables that raftlog reads."""
    environ = Mock(**{"get.return_value": None})
    Environment.read(environ)
    return [call.args[0] for call in environ.get.call_args_list]


def api() -> Iterator[tuple[str, Any]]:
    """Yield (name, object) for everything importable, for the classes that it returns, and for the members of
    all those classes.
    """
    named = []
    for module_name in (*public_modules(), *UNEXPORTED):
        module = importlib.import_module(module_name)
        listed = UNEXPORTED.get(module_name) or getattr(module, "__all__", None) or defined_names(module)
        named += [(f"{module_name}.{name}", getattr(module, name)) for name in listed]
    named += [(RETURNED + name, getattr(importlib.import_module(at), name)) for name, at in UNNAMED.items()]
    seen = {each for _, each in named if inspect.isclass(each)}
    for name, each in named:  # The loop appends to this list.
        yield name, each
        if inspect.isclass(each) and not (issubclass(each, RaftlogError) and each is not RaftlogError):
            members = members_of(each)
            # Special methods are yielded as None, so that their signatures are not recorded. Callers never
            # pass their arguments by name.
            for one in members:
                yield (
                    f"{name}.{one}",
                    None if PROTOCOLS.match(one) else inspect.getattr_static(each, one, None),
                )
            givers = [each, *(inspect.getattr_static(each, one, None) for one in members)]
        else:
            givers = [each]
        for word, cls in (found for giver in givers for found in returned_by(giver)):
            if cls not in seen and word not in OPAQUE:
                seen.add(cls)
                named.append((RETURNED + "aio." * ("aio" in cls.__module__) + word, cls))


@cache
def by_name() -> dict[str, Any]:
    """Return the results of :func:`api` as a dictionary."""
    return dict(api())


def returned_by(giver: Any) -> Iterator[tuple[str, type]]:
    """Yield (name, class) for each raftlog class in a function's return annotation or a class's field
    annotations.
    """
    giver = giver.fget if isinstance(giver, property) else giver
    if inspect.isclass(giver):
        annotations = inspect.get_annotations(giver, format=Format.STRING)
        texts = [text for name, text in annotations.items() if name[0] != "_"]
        module = giver.__module__
    elif inspect.isfunction(giver):
        giver = inspect.unwrap(giver)
        texts = [inspect.get_annotations(giver, format=Format.STRING).get("return", "")]
        module = giver.__module__
    else:
        return
    for word in re.findall(r"\b[A-Z]\w+", str(texts)):
        source, name = imports_of(module).get(word, (module, word))
        found = getattr(importlib.import_module(source), name, None) if source.startswith("raftlog") else None
        if inspect.isclass(found) and found.__module__.startswith("raftlog"):
            yield word, found


@cache
def imports_of(module: str) -> dict[str, tuple[str, str]]:
    """Map each name that a module imports to its source module and original name. Imports under TYPE_CHECKING
    are included.
    """
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {
        each.asname or each.name: (node.module or "", each.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for each in node.names
    }


def defined_names(module: Any) -> list[str]:
    """Return the public names that a module without ``__all__`` defines itself."""
    named = vars(module).items()
    return [
        name for name, each in named if name[0] != "_" and getattr(each, "__module__", "") == module.__name__
    ]


def members_of(cls: type) -> list[str]:
    """Return the public members that a class or its instances get from raftlog's code, and not from other
    libraries.
    """
    found = set(getattr(cls, "__dataclass_fields__", {}))
    for base in (each for each in cls.__mro__ if each.__module__.startswith("raftlog")):
        found |= {
            name for name in vars(base) if not (name.startswith("model_") and issubclass(cls, Settings))
        }
        if inspect.isfunction(begin := vars(base).get("__init__")) and not is_dataclass(base):
            nodes = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(begin))))
            found |= {
                node.attr
                for node in nodes
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
            }
    return sorted(name for name in found if name[0] != "_" or PROTOCOLS.match(name))


def described(each: Any) -> dict[str, Any]:
    """Describe an object's kind and arguments, and also its bases if it is a class."""
    each = each.__func__ if isinstance(each, classmethod | staticmethod) else each
    if isinstance(each, type):
        found: dict[str, Any] = {"is": "class", "bases": [base.__name__ for base in each.__mro__[1:-1]]}
        if issubclass(each, Settings):
            return found | {"settings": settings(each)}
        if issubclass(each, RaftlogError):
            found |= {
                name: getattr(each, name) for name in ("retriable", "abortable", "fatal", "indeterminate")
            }
            found = {name: value for name, value in found.items() if not callable(value)}
        return found | {"arguments": arguments(each)}
    if callable(each):
        return {"is": "function", "async": inspect.iscoroutinefunction(each), "arguments": arguments(each)}
    return {"is": "module" if inspect.ismodule(each) else "value"}


def arguments(each: Any) -> list[dict[str, Any]]:
    """Return the name, kind and default of each parameter."""
    try:
        parameters = list(inspect.signature(each).parameters.values())
    # NameError comes from a struct with a TYPE_CHECKING-only type.
    except TypeError, ValueError, NameError:
        return []
    if parameters and "ProcessSettings" in str(parameters[-1].annotation):
        # The signature does not show the hooks for tests, but ``**settings`` still accepts them.
        defaults = {name: field.default for name, field in ProcessConfig.model_fields.items()}
        parameters[-1:-1] = [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=defaults[name])
            for name in TEST_HOOKS
        ]
    return [
        {"name": one.name, "kind": one.kind.name}
        | ({} if one.default is one.empty else {"default": shown(one.default)})
        for one in parameters
    ]


def shown(default: Any) -> str:
    """Return the repr of a default, without the parts that differ between runs."""
    return re.sub(r" at 0x[0-9a-f]+|<factory>", "", repr(default))


def settings(cls: type[Settings]) -> dict[str, Any]:
    """Return each setting's default, and samples of the values that it accepts: its limits and all enumerated
    values.
    """
    found = {}
    for name, field in cls.model_fields.items():
        try:
            schema = TypeAdapter(field.rebuild_annotation()).json_schema()
        except PydanticInvalidForJsonSchema:  # A callable has no JSON schema.
            schema = {}
        taken = [value for value in named_values(schema) if takes(cls, name, value)]
        found[name] = {"default": shown(field.default), "takes": taken}
    for name in cls.kafka_names:
        found[name] = {"default": "", "takes": []}
    return found


def named_values(schema: dict[str, Any]) -> list[Any]:
    """Return the constants, choices and limits in a JSON schema, plus some large numbers if it has no
    maximum.
    """
    found = [schema[word] for word in ("const", "minimum", "maximum") if word in schema]
    found += schema.get("enum", [])
    for other in schema.get("anyOf", []):
        found += named_values(other)
    if schema.get("type") in ("integer", "number") and "maximum" not in schema:
        found += [10**3, 10**6, 10**12]
    return found


def takes(cls: type[Settings], name: str, value: Any) -> bool:
    """Return whether a setting accepts a value and stores it unchanged."""
    try:
        return bool(getattr(cls(**{name: value}), name) == value)
    except RaftlogError:
        return False


def command_line() -> Any:
    """The ``raftlog`` command."""
    from raftlog.cli.main import app

    return typer.main.get_command(app)


def commands(command: Any, path: str = "raftlog") -> Iterator[tuple[str, Any]]:
    """Yield each command's name with its arguments (in order) and its options."""
    found: dict[str, list[Any]] = {"argument": [], "option": []}
    hints = {} if command.callback is None else get_type_hints(inspect.unwrap(command.callback))
    for each in command.params:
        taken = {"required": each.required, "nargs": each.nargs, "multiple": getattr(each, "multiple", False)}
        if choices := choices_of(hints.get(each.name)):
            taken["choices"] = choices
        if each.envvar:
            taken["variable"] = each.envvar
        if each.param_type_name == "argument":
            taken["name"] = each.name
        if each.param_type_name == "option":
            taken |= {"names": sorted([*each.opts, *each.secondary_opts]), "flag": each.is_flag}
            taken |= {"default": None if callable(each.default) else shown(each.default)}
        found[each.param_type_name].append(taken)
    yield path, found
    for name, each in getattr(command, "commands", {}).items():
        yield from commands(each, f"{path} {name}")


def choices_of(hint: Any) -> list[str]:
    """Return the allowed values of an enum or Literal type, or an empty list for other types."""
    if isinstance(hint, EnumType):
        return sorted(str(each.value) for each in hint)
    if get_origin(hint) is Literal:
        return sorted(map(str, get_args(hint)))
    return [word for each in get_args(hint) for word in choices_of(each)]


def path_of(version: str) -> Path:
    """Return the path of a release's recorded surface."""
    return HERE / "released" / f"surface-{version}.json"


def write_down(version: str) -> None:
    """Record the surface of a version. A version that is already released is rejected."""
    from json_fields import json_fields

    from tools.release.earlier import RELEASES

    tag = subprocess.run(["git", "-C", HERE, "tag", "--list", f"v{version}"], capture_output=True, check=True)
    if tag.stdout or version in RELEASES:
        sys.exit(f"{version} is released, so its file stays as it is: raise the version in pyproject.toml")
    today = surface()
    lines = [
        f" {json.dumps(part)}: {{\n"
        + ",\n".join(f"  {json.dumps(name)}: {json.dumps(each)}" for name, each in sorted(found.items()))
        + "\n }"
        for part, found in (today | {"json": json_fields(today["commands"])}).items()
    ]
    path_of(version).write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    checkout = Path(catalogue.__file__).parents[2]  # PYTHONPATH can point this at an earlier release.
    write_down(tomllib.loads((checkout / "pyproject.toml").read_text())["project"]["version"])
