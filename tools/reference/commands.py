"""Generates the command reference from the definitions of the CLI."""

import enum
import re
from collections.abc import Iterator
from typing import Any, Final

import typer

from raftlog.cli import main
from tools.manual import anchor
from tools.reference.markdown import code, inline, joined, prose, table

_COMMON: Final = ("--cluster",)
"""Options that nearly all commands have. The page explains them only once."""
_KINDS: Final = {"int": "NUMBER", "float": "NUMBER", "str": "TEXT", "path": "PATH", "list[int]": "NUMBER"}


def commands(command: Any = None, name: str = "raftlog") -> Iterator[tuple[str, Any]]:
    """Yield (full name, definition) for each command and command group that ``--help`` shows."""
    command = command or typer.main.get_command(main.app)
    yield name, command
    for word, each in getattr(command, "commands", {}).items():
        if not each.hidden:
            yield from commands(each, f"{name} {word}")


def page() -> str:
    (_, root), *others = commands()
    common = {each.opts[0]: each for _, one in others for each in one.params if each.opts[0] in _COMMON}
    tops = [(name, each) for name, each in others if name.count(" ") == 1]
    return joined(
        [
            "# Commands",
            "This page describes every `raftlog` command. To read a description in a terminal, run "
            "`raftlog COMMAND --help`.",
            table(
                ["command", "what it does"], ([f"[`{n}`](#{anchor(n)})", _summary(each)] for n, each in tops)
            ),
            "## Options of all commands",
            "Put these options before the name of the command, as in `raftlog --user ann topics list`:",
            _table(root.params),
            "Put this option after the name of the command. A command accepts it if its usage line shows it:",
            _table(list(common.values())),
            "## Exit codes",
            "All commands use these exit codes. If a command has additional codes, its section lists them.",
            prose(_exit_codes()),
            *(text for name, each in others for text in _section(name, each)),
        ]
    )


def _exit_codes() -> str:
    """Return the list of exit codes from the CLI's docstring, without its reference to an internal module."""
    return re.sub(r"\s\(see\s+``interrupts``\)", "", (main.__doc__ or "").partition("\n\n")[2])


def _summary(command: Any) -> str:
    return inline(_help(command).partition("\n\n")[0])


def _help(documented: Any) -> str:
    return str(documented.help or "").replace("\\[", "[").replace("\b", "")


def _section(name: str, command: Any) -> Iterator[str]:
    yield f"{'#' * (name.count(' ') + 1)} `{name}`"
    shown = [each for each in command.params if not each.hidden]
    own = [each for each in shown if each.opts[0] not in _COMMON]
    if not hasattr(command, "commands"):
        arguments = [each for each in own if each.param_type_name == "argument"]
        words = [_in_usage_line(each) for each in arguments]
        words += ["[OPTIONS]"] * (len(own) > len(arguments))
        words += [f"[{each.opts[0]} {_value(each)}]" for each in shown if each not in own]
        yield code(" ".join([name, *words]), "text")
    yield prose(_help(command))
    yield _table(own) if own else ""
    yield prose(command.epilog or "")


def _table(parameters: list[Any]) -> str:
    rows = (
        ["`" + "`, `".join(_usage_text(each).split(", ")) + "`", " ".join(filter(None, _explain(each)))]
        for each in parameters
    )
    return table(["argument or option", "meaning"], rows)


def _in_usage_line(argument: Any) -> str:
    """Return an argument as the usage line shows it, in brackets if it is optional."""
    text = _usage_text(argument)
    return text if argument.required else f"[{text}]"


def _usage_text(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        value = str(parameter.metavar or parameter.name.upper())
        # "[NAME]" only marks the argument as optional. Brackets in a longer pattern are part of its syntax.
        value = re.sub(r"^\[([^][]*)\](\.\.\.)?$", r"\1\2", value)
        is_repeated = parameter.nargs == -1 and not value.endswith(("...", "…", "]"))
        return value + "..." * is_repeated
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {_value(parameter)}"


def _value(option: Any) -> str:
    """Return the placeholder for an option's value, such as NUMBER.

    Choices are separated by slashes, because "|" would end a cell of a Markdown table.
    """
    shown = str(option.display_type_rich(None) or "VALUE")
    kind = shown.removeprefix("<").removesuffix(">").removesuffix(" range")
    return _KINDS.get(kind, kind).replace("|", "/")


def _explain(parameter: Any) -> Iterator[str]:
    yield inline(_help(parameter))
    default = parameter.show_default if isinstance(parameter.show_default, str) else parameter.default
    default = default.value if isinstance(default, enum.Enum) else default
    is_empty = default is False or default in (None, "", [], ())
    if parameter.show_default and not is_empty:
        yield f"Default: `{default}`."
    if parameter.required and parameter.param_type_name == "option":
        yield "Required."
    if parameter.envvar:
        yield f"Environment variable: `{parameter.envvar}`."
