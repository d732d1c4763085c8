"""Makes untrusted text safe to display.

Names, client ids and messages can contain terminal escape sequences, line breaks, or characters that reverse
the text direction. Commands that users copy can contain shell metacharacters, and addresses can contain
passwords.

No other module may quote for a shell or display a user-supplied address
(``tests/style/test_shown_texts.py``).
"""

import logging
import re
import shlex
import traceback
from typing import Final, NamedTuple
from urllib.parse import unquote

_UNSAFE_CHARACTERS: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches control characters, line separators, text direction overrides and lone surrogates."""
_UNSAFE_IN_MULTILINE: Final = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""Matches the same unsafe characters as ``_UNSAFE_CHARACTERS``, except for line breaks and tabs."""
_SCHEME: Final = r"[a-zA-Z][a-zA-Z0-9+.-]{0,30}://"
_ADDRESS: Final = re.compile(rf"(?P<scheme>\s*{_SCHEME})?(?P<rest>.*)", re.DOTALL)
_NEXT_ADDRESS: Final = re.compile(r",(?=\s*https?://)")
_ADDRESS_IN_TEXT: Final = re.compile(rf"{_SCHEME}\S*[^\s'\").,:]")
_PARAMETERS: Final = re.compile(r"([?#]).+", re.DOTALL)
_PASSWORD: Final = re.compile(rf"\s*{_SCHEME}[^/?#@]*:.*@", re.DOTALL)
_WEB_PATH: Final = re.compile(r"((?:https?|wss?)://[^\s/]{1,300}|\burl: (?=/))(/[^\s?#'\")]*)")
"""Matches the path of a web URL. The pattern also matches a path without a host after "url:", which is how
urllib3 and requests print URLs in their errors.
"""
_LONG_SEGMENT: Final = re.compile(r"[^/]{16,}")
_PLAIN_WORDS: Final = re.compile(r"[a-z]{1,20}([-_.][a-z]{1,20})*[.,:]?")
_BARE_QUERY: Final = re.compile(r"\?[\w.%-]{1,100}=[^\s'\"]*")
_LATER_PARAMETER: Final = re.compile(r"&[\w.%\[\]-]{1,100}=[^\s'\"]*")
_REDACTED_CHARS_MAX: Final = 20_000


def visible(text: str, *, lines: bool = False) -> str:
    r"""Escape unprintable characters as JSON and Python do, for example ``\u001b`` or ``\u202e``.

    Args:
        text: Any string.
        lines: If True, line breaks and tabs are kept.
    """
    return (_UNSAFE_IN_MULTILINE if lines else _UNSAFE_CHARACTERS).sub(_escape_character, text)


def shell_word(text: str) -> str:
    """Quote a string as one word of a command that a user may copy into bash or zsh."""
    if visible(text) == text:
        word = shlex.quote(text)
        # zsh would expand an unquoted "=name" to the path of that program.
        return f"'{word}'" if word.startswith("=") else word
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"$'{visible(escaped)}'"


def redact_address(address: str) -> str:
    """Redact the credentials and query parameters in a URL, an address, or a comma-separated list of URLs.

    The input need not be valid, because passwords may contain slashes and other unencoded characters.
    Everything that could be part of a password is therefore removed.
    """
    return ",".join(_split_secrets(part).redacted for part in _NEXT_ADDRESS.split(address))


def redact_error(error: object, address: str = "") -> str:
    """Return the message of an error from a library or server, with its URLs redacted as by
    :func:`redact_address`.

    Args:
        address: An address whose credentials are also redacted where they appear on their own in the message.
    """
    text = str(error)
    for part in _NEXT_ADDRESS.split(address):
        for secret in _split_secrets(part).secrets:
            text = text.replace(secret, "…").replace(unquote(secret), "…")
    return _ADDRESS_IN_TEXT.sub(lambda match: redact_address(match[0]), text)


def redact_secrets(text: str) -> str:
    """Remove secrets from the URLs in an error message of the user's code, before the message is stored,
    reported or logged.

    This function removes more than :func:`redact_error` does. It also removes a query string that follows a
    path without a host. In addition, it removes long path segments that are not plain words, because webhook
    URLs keep their tokens in such segments.
    """
    if len(text) > _REDACTED_CHARS_MAX:
        # Truncate at a space, because a URL that is cut in half might not be recognized and redacted.
        space = text.rfind(" ", _REDACTED_CHARS_MAX // 2, _REDACTED_CHARS_MAX)
        text = text[: space if space > 0 else _REDACTED_CHARS_MAX]
    if "/" not in text:
        return text

    def shown(segment: re.Match[str]) -> str:
        return segment[0] if _PLAIN_WORDS.fullmatch(segment[0]) else "…"

    # ``_BARE_QUERY`` redacts a URL's query string only up to the first unencoded space or quote. Parameters
    # after that point could still contain secrets, so also redact every "&name=value" in the rest of the
    # text.
    before, mark, after = _BARE_QUERY.sub("?…", redact_error(text)).partition("?")
    text = before + mark + _LATER_PARAMETER.sub("&…", after)
    return _WEB_PATH.sub(lambda match: match[1] + _LONG_SEGMENT.sub(shown, match[2]), text)


def warn_with_traceback(logger: logging.Logger, message: str, error: BaseException) -> None:
    """Log a warning about an error in the user's code, together with its traceback.

    If the traceback contains secrets, it is logged as redacted text. The exception object is then not passed
    to the log handlers, because they could print the secrets.
    """
    parts = traceback.format_exception(error)
    redacted = list(map(redact_secrets, parts))
    if redacted == parts:
        logger.warning("%s", redact_secrets(message), exc_info=error)
    else:
        logger.warning("%s\n%s", redact_secrets(message), "".join(redacted).rstrip())


def has_password(url: str) -> bool:
    """Return whether a URL may contain ``user:password@``.

    This also detects passwords with unencoded characters, which a URL parser would mistake for a host, port
    and path.
    """
    return _PASSWORD.match(url) is not None


class _SplitAddress(NamedTuple):
    redacted: str
    secrets: list[str]


def _split_secrets(address: str) -> _SplitAddress:
    """Return the redacted form of one address, and the secrets that were removed from it."""
    match = _ADDRESS.match(address)
    assert match is not None, "the pattern matches every string"
    scheme = match["scheme"] or ""
    rest = match["rest"]

    is_path = scheme in ("", "file://") and rest.startswith("/") and not rest.startswith("//")
    login, at, location = ("", "", rest) if is_path else rest.rpartition("@")
    parameters = _PARAMETERS.search(location)
    password = login.partition(":")[2]
    query = parameters[0][1:] if parameters else ""

    redacted = ("…@" if at else "") + _PARAMETERS.sub(r"\1…", location)
    # The @ may be inside a query parameter, so nothing after it is safe to show.
    if "?" in login or "#" in login:
        redacted = "…"
    return _SplitAddress(scheme + redacted, [secret for secret in (login, password, query) if secret])


def _escape_character(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"


def start_of_error(text: str, chars_max: int) -> str:
    """Return an error's text, shortened to at most ``chars_max`` characters.

    Half a hint or half a command would mislead, so a hint in brackets at the end, or a command in backticks,
    is either kept whole or left out.
    """
    if len(text) <= chars_max:
        return text

    # If the text ends with a bracket, move ``at`` back to the bracket that opens it.
    depth = 1 if text.endswith(")") else 0
    at = len(text) - 1
    while depth and at:
        at -= 1
        depth += (text[at] == ")") - (text[at] == "(")

    has_hint = text[at - 1 : at + 1] == " ("
    length = min(at - 1, chars_max) if has_hint else chars_max
    start = text[:length]
    ends_inside_command = start.count("`") % 2 == 1
    return start.rpartition("`")[0] if ends_inside_command else start
