"""Text of others, as people may see it: names, client ids and messages can hold what a terminal obeys, what
begins a new line, or what turns the order of letters round. Commands that people copy can hold
what a shell obeys, and addresses can hold passwords.

Nothing else quotes for a shell or shows an address that was given (``tests/style/test_shown_texts.py``).
"""

from __future__ import annotations

import re
import shlex
from typing import Final
from urllib.parse import unquote

_HIDDEN: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, separators of lines, overrides of the direction of writing, halves of characters."""
_IN_TEXT: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""The same without what ends lines and aligns columns."""
_SCHEME: Final = r"[a-zA-Z][a-zA-Z0-9+.-]{0,30}://"
_ADDRESS: Final = re.compile(rf"(?P<scheme>\s*{_SCHEME})?(?P<rest>.*)", re.DOTALL)
_NEXT_ADDRESS: Final = re.compile(r",(?=\s*https?://)")
_ADDRESS_IN_TEXT: Final = re.compile(rf"{_SCHEME}\S*[^\s'\").,:]")
_PARAMETERS: Final = re.compile(r"([?#]).+", re.DOTALL)
_PASSWORD: Final = re.compile(rf"\s*{_SCHEME}[^/?#@]*:.*@", re.DOTALL)


def visible(text: str, *, lines: bool = False) -> str:
    r"""Write characters that are no text as JSON and Python do: ``\u001b``, ``\u202e``.

    Args:
        text: anything.
        lines: it may have several lines, and tabs.
    """
    return (_IN_TEXT if lines else _HIDDEN).sub(_escaped, text)


def shell_word(text: str) -> str:
    """Write a text as one word of a command that somebody may copy into bash or zsh."""
    if visible(text) == text:
        word = shlex.quote(text)
        return f"'{word}'" if word.startswith("=") else word  # zsh would look for a program
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"$'{visible(escaped)}'"


def shell_command(command: str, /, *arguments: object, **options: object) -> str:
    """Write a command that somebody may copy, in backticks. Every value is one word, and never an option.

    Args:
        command: its fixed words, such as "raftlog queues delete".
        arguments: its values.
        options: ``group="a"`` is ``--group a``, ``from_=1`` is ``--from 1``, True a flag, and None nothing.
    """
    values = [str(each) for each in arguments]
    named = []
    for name, value in options.items():
        option = "--" + name.rstrip("_").replace("_", "-")
        if value is not None:
            named += [option] if value is True else [option, str(value)]
    words = [*named, "--", *values] if any(each.startswith("-") for each in values) else [*values, *named]
    return f"`{' '.join([command, *map(shell_word, words)])}`"


def shown_address(address: str) -> str:
    """Write a URL or an address, or URLs with commas between them, without logins and parameters.

    It need not be valid: passwords have slashes and other signs that nobody has encoded. So all that may be
    a part of one is left out.
    """
    return ",".join(_split_secrets(each)[0] for each in _NEXT_ADDRESS.split(address))


def shown_error(error: object, address: str = "") -> str:
    """Write what a library or a server says, with its URLs as :func:`shown_address` has them.

    Args:
        address: whose login may also be in the text by itself.
    """
    text = str(error)
    for each in _NEXT_ADDRESS.split(address):
        for secret in _split_secrets(each)[1]:
            text = text.replace(secret, "…").replace(unquote(secret), "…")
    return _ADDRESS_IN_TEXT.sub(lambda found: shown_address(found[0]), text)


def has_password(url: str) -> bool:
    """Whether a URL may have ``user:password@``, also one that parsers take for a host, a port and a path."""
    return _PASSWORD.match(url) is not None


def _split_secrets(address: str) -> tuple[str, list[str]]:
    """One address as it is shown, and what is left out of it."""
    found = _ADDRESS.match(address)
    assert found is not None, "every text matches"
    scheme, rest = found["scheme"] or "", found["rest"]
    is_path = scheme in ("", "file://") and rest.startswith("/") and not rest.startswith("//")
    login, at, place = ("", "", rest) if is_path else rest.rpartition("@")
    parameters = _PARAMETERS.search(place)
    secrets = [login, login.partition(":")[2], parameters[0][1:] if parameters else ""]
    shown = ("…@" if at else "") + _PARAMETERS.sub(r"\1…", place)
    if "?" in login or "#" in login:  # the @ may be in a parameter
        shown = "…"
    return scheme + shown, [each for each in secrets if each]


def _escaped(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"
