"""Finds records by their key, or by text or bytes in their keys, values and headers.

``raftlog consume`` and the console accept the same patterns, so a search in one can be repeated in the other.
:meth:`Filter.may_match` checks a whole batch at once, so most batches need not be decoded.
"""

import re
from collections.abc import Iterable
from typing import Final

from raftlog.errors import ConfigError

BYTES_PREFIX: Final = "hex:"
TEXT_PREFIX: Final = "text:"
PATTERN_HELP: Final = "text, or bytes as hex:00ff (write text:hex:00ff for that literal text)"
_JSON_SHORT_ESCAPES: Final = dict(zip('"\\/\b\f\n\r\t', '"\\/bfnrt', strict=True))


def parse_pattern(given: str) -> str | bytes:
    """Parse a user's search pattern. A pattern such as ``hex:00ff`` means bytes, and anything else is text.

    To search for text that begins with ``hex:``, write ``text:hex:00ff``.

    Raises:
        ConfigError: the part after ``hex:`` is not hexadecimal.
    """
    if given.startswith(TEXT_PREFIX):
        return given.removeprefix(TEXT_PREFIX)
    if not given.startswith(BYTES_PREFIX):
        return given
    try:
        return bytes.fromhex(given.removeprefix(BYTES_PREFIX))
    except ValueError:
        raise ConfigError(
            f"{given!r} is not hexadecimal",
            hint=f"bytes are written as hex:00ff, and the text {given!r} as {TEXT_PREFIX + given!r}",
        ) from None


def encode_pattern(given: str) -> bytes:
    """Convert a record key, written in the syntax of :func:`parse_pattern`, to bytes.

    Raises:
        ConfigError: the part after ``hex:`` is not hexadecimal.
    """
    pattern = parse_pattern(given)
    return pattern if isinstance(pattern, bytes) else _encode_text(pattern)


class Pattern:
    """Text or bytes to search for.

    As with *smart case* in ripgrep and Vim, text without upper-case letters matches case-insensitively, and
    any other text matches exactly. Bytes always match exactly.

    Text also matches where JSON has escaped it, so "Müller" finds ``M\\u00fcller``.
    """

    __slots__ = ("_escaped_regex", "_ignores_case", "_needle", "_regex")

    def __init__(self, pattern: str | bytes) -> None:
        self._ignores_case = False
        """Whether the search ignores the case of ASCII letters."""
        self._regex: re.Pattern[bytes] | None = None
        """For a case-insensitive pattern with non-ASCII letters, a regex that matches those letters in either
        case. It runs on data whose ASCII letters are already lower-cased.
        """
        self._escaped_regex: re.Pattern[bytes] | None = None
        """A regex like ``_regex`` that also matches JSON escapes, or None if JSON escapes no character of the
        pattern. It is slower, and runs only on data that has a backslash.
        """
        if isinstance(pattern, bytes):
            self._needle = pattern
            return
        self._needle = _encode_text(pattern)
        if pattern == pattern.lower() and pattern != pattern.upper():
            self._ignores_case = True
            if not pattern.isascii():
                self._regex = self._compile(pattern, with_escapes=False)
        if any(map(_may_be_escaped, pattern)):
            self._escaped_regex = self._compile(pattern, with_escapes=True)

    def _compile(self, text: str, *, with_escapes: bool) -> re.Pattern[bytes]:
        parts = []
        for character in text:
            has_two_cases = self._ignores_case and not character.isascii()
            variants = dict.fromkeys((character, character.upper()) if has_two_cases else (character,))
            spellings = [re.escape(_encode_text(variant)) for variant in variants]
            if with_escapes and _may_be_escaped(character):
                spellings += map(_json_escape_regex, variants)
            parts.append(b"(?:" + b"|".join(spellings) + b")")
        return re.compile(b"".join(parts))

    def find(self, data: bytes) -> int | None:
        """Return the position of the first match in ``data``, or None if there is none."""
        if self._ignores_case:
            data = data.lower()  # bytes.lower() changes only ASCII letters, so the data stays valid UTF-8.
        regex = self._escaped_regex if self._escaped_regex and b"\\" in data else self._regex
        if regex is not None:
            match = regex.search(data)
            return None if match is None else match.start()
        position = data.find(self._needle)
        return None if position < 0 else position

    def is_in(self, data: bytes) -> bool:
        """Return whether ``data`` contains the pattern."""
        return self.find(data) is not None


class Filter:
    """Selects records by key and by a search pattern.

    Args:
        key: if given, select only records with exactly this key.
        pattern: if given, select only records with this pattern in the key, the value, or a header's name or
            value.
    """

    __slots__ = ("_key", "pattern")

    def __init__(self, key: bytes | None = None, pattern: Pattern | None = None) -> None:
        self._key = key
        self.pattern = pattern

    def __bool__(self) -> bool:
        """Return whether the filter has any condition."""
        return self._key is not None or self.pattern is not None

    def may_match(self, records: bytes) -> bool:
        """Return False if no record in an uncompressed batch can match. This is a fast check that may give
        false positives.
        """
        if self._key is not None and self._key not in records:
            return False
        return self.pattern is None or self.pattern.is_in(records)

    def matches(
        self, key: bytes | None, value: bytes | None, headers: Iterable[tuple[str, bytes | None]] = ()
    ) -> bool:
        """Return whether a record with this key, value and headers matches."""
        if self._key is not None and key != self._key:
            return False
        pattern = self.pattern
        if pattern is None:
            return True
        if (value is not None and pattern.is_in(value)) or (key is not None and pattern.is_in(key)):
            return True
        for name, data in headers:
            if pattern.is_in(_encode_text(name)) or (data is not None and pattern.is_in(data)):
                return True
        return False


def _encode_text(text: str) -> bytes:
    # "surrogateescape" restores the original bytes of a command-line argument that is not valid UTF-8.
    return text.encode(errors="surrogateescape")


def _may_be_escaped(character: str) -> bool:
    """Return whether a JSON encoder may escape a character. Some escape punctuation, such as ``<``."""
    return not (character.isascii() and character.isalnum()) and character not in " -_.,:"


def _json_escape_regex(text: str) -> bytes:
    """Return a regex for the JSON escapes of one character, or of the characters of its upper case."""
    # A character beyond U+FFFF is escaped as two UTF-16 code units. Encoders differ in the digits' case.
    units = text.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    regex = "".join(rf"\\u(?i:{unit})" for unit in units)
    if text in _JSON_SHORT_ESCAPES:
        regex += "|" + re.escape("\\" + _JSON_SHORT_ESCAPES[text])
    return regex.encode()
