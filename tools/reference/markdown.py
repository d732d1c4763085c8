"""Converts docstrings and help texts to Markdown that renders the same on git hosts and on the site."""

import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from tools import manual

FindLink: TypeAlias = Callable[[str], "str | None"]
"""A function that returns the reference link for a name in a docstring, or None if there is none."""

_MARKED: Final = re.compile(
    r":\w+:`(?P<name>[^`]+)`|``(?P<code>.+?)``|`(?P<quoted>[^`]+)`|\bdocs/(?P<page>[\w/-]+\.md)"
    r"|(?P<word>(?<![\w-])--[a-z][a-z-]*|\bRAFTLOG_[A-Z_]+(?:=\w+)?"
    r"|\b[a-z]+\.[a-z_]+\([^()]*\)|\b[a-z_]+=[\w…]+(?![\w=\[{(]))"
    r"|(?P<special>[*\\\[<]|(?<!\w)_)"
)
_SECTIONS: Final = {"Args:": "Arguments", "Attributes:": "Attributes", "Raises:": "Raises"}
_NEXT_NAME: Final = r"\n(?=[\w*]+(?:,\s+[\w*]+)*:\s)"
_NEXT_ERROR: Final = r"(?<=\.)\s+(?=(?:[A-Z]\w+,\s+)*(?:[A-Z][a-z]+[A-Z]\w+|Busy|Closed)[:.]|As :)"
"""Matches the start of the next entry in a "Raises:" section, where several entries may share a line."""
_ITEM: Final = re.compile(r"([\w*, ]+): (.*)", re.DOTALL)


def no_link(_name: str) -> None:
    return None


def inline(text: str, find: FindLink = no_link) -> str:
    """Convert text to one line of Markdown, escaping the characters that Markdown would treat as syntax."""

    def convert(found: re.Match[str]) -> str:
        if name := found["name"]:
            return linked(name.rpartition(".")[2] if name.startswith("~") else name, find(name.lstrip("~")))
        if page := found["page"]:
            title = manual.read(manual.DOCS / page).partition("\n")[0].removeprefix("# ")
            return f"[{title}](../{page})"
        if sign := found["special"]:
            return "&lt;" if sign == "<" else f"\\{sign}"
        return f"`{found['code'] or found['quoted'] or found['word']}`"

    return _MARKED.sub(convert, " ".join(text.split()))


def linked(name: str, link: str | None) -> str:
    return f"`{name}`" if link is None else f"[`{name}`]({link})"


def sentence(text: str) -> str:
    """Make ``text`` a sentence: capitalise it unless it starts with an identifier, and add a full stop."""
    first = text[:1].upper() if re.match(r"[a-z]+[ ,:;]", text) else text[:1]
    return first + text[1:] + ("" if text.endswith(".") else ".")


def code(text: str, language: str = "python") -> str:
    return f"```{language}\n{text}\n```"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (
        " | ".join(cell.replace("|", "\\|") for cell in row) for row in [head, ["---"] * len(head), *rows]
    )
    return "\n".join(f"| {line} |".replace("|  |", "| |") for line in lines)


def joined(paragraphs: Iterable[str]) -> str:
    return "\n\n".join(each.strip("\n") for each in paragraphs if each)


def prose(docstring: str, find: FindLink = no_link) -> str:
    """Convert a docstring to Markdown, including its Google-style sections, lists and literal blocks."""
    return joined(_paragraphs(inspect.cleandoc(docstring), find))


def _paragraphs(text: str, find: FindLink) -> Iterator[str]:
    while text := text.lstrip("\n"):
        literal = re.match(r"((?:\S.*\n)*?(?:\S.*)?)::\n\n((?: .*\n?|\n)+)", text)
        section = re.match(r"([A-Z]\w+:)\n((?: .*\n?)+)", text)
        if literal is not None:
            before = literal[1].rstrip()
            yield inline(before + ("" if literal[1][-1:] in " \n" else ":"), find)
            yield code(textwrap.dedent(literal[2]).strip("\n"))
            text = text[literal.end() :]
        elif section is not None:
            yield from _section(section[1], textwrap.dedent(section[2]), find)
            text = text[section.end() :]
        else:
            paragraph, _, text = text.partition("\n\n")
            first, *items = re.split(r"^- ", paragraph, flags=re.MULTILINE)
            yield inline(first, find)
            yield "\n".join(f"- {inline(each, find)}" for each in items)


def _section(title: str, body: str, find: FindLink) -> Iterator[str]:
    if title not in _SECTIONS:
        yield f"**{title}** {inline(body, find)}"
        return
    yield f"**{_SECTIONS[title]}:**"
    items = re.split(_NEXT_ERROR if title == "Raises:" else _NEXT_NAME, body.strip())
    yield "\n".join(f"- {_item(each, find, is_error=title == 'Raises:')}" for each in items)


def _item(text: str, find: FindLink, is_error: bool) -> str:
    text = " ".join(text.split())
    found = _ITEM.fullmatch(text)
    names, said = (found[1], f": {inline(found[2], find)}") if found else (text.removesuffix("."), "")
    if not re.fullmatch(r"[\w*]+(, [\w*]+)*", names):
        return inline(text, find)
    return ", ".join(linked(each, find(each) if is_error else None) for each in names.split(", ")) + said
