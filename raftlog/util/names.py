"""Validates topic names and parses broker addresses. This module is cheap to import."""

import re
from collections.abc import Iterable
from typing import Any, Final

from raftlog.errors import ConfigError, InvalidTopic
from raftlog.util.visible import redact_address

ADDRESS: Final = re.compile(r"(?P<host>\[[0-9a-fA-F:]+\]|[^\s:/{}\[\]]+)(:(?P<port>\d{1,5}))?")
"""Matches a host with an optional port."""
ID_LENGTH_MAX: Final = 1_000
"""The maximum length of a group id, member id or transactional id. Any characters are allowed."""
ONCE_PREFIX: Final = "raftlog.once/"
"""The prefix that turns an id of ``log.once`` into a transactional id. No other producer may use it."""
_TOPIC_NAME: Final = re.compile(r"[a-zA-Z0-9._-]{1,249}")
_NAME_CHARS_MAX: Final = 249
_DIGEST_CHARS: Final = 12
_SIMILARITY_MIN: Final = 0.75
"""The minimum similarity for a "did you mean" suggestion, which allows one wrong letter in four."""


def flatten_topic_names(topics: Iterable[Any]) -> tuple[Any, ...]:
    """Flatten topic arguments such as ``("a", ["b", "c"])``. As in Kafka's clients, several topics may be
    passed as one list.
    """
    names: list[Any] = []
    for topic in topics:
        names.extend(topic if isinstance(topic, (list, tuple, set, frozenset)) else [topic])
    return tuple(names)


def validate_topic_name(name: object) -> str:
    """Return ``name`` if it is a valid topic name: 1 to 249 characters from ``[a-zA-Z0-9._-]``, and neither
    "." nor "..".

    Raises:
        InvalidTopic: the name is not valid.
    """
    if not isinstance(name, str) or not _TOPIC_NAME.fullmatch(name) or name in (".", ".."):
        raise InvalidTopic(
            f"invalid topic name {name!r}: expected 1 to 249 characters of a-z A-Z 0-9 . _ - and not '.' "
            "or '..'"
        )
    return name


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return a suffix such as ": did you mean 'orders'?" for an error about an unknown name, or "" if no
    known name is similar.
    """
    import difflib

    by_folded = {
        candidate.casefold()[:_NAME_CHARS_MAX]: candidate for candidate in sorted(known) if candidate != name
    }
    close = difflib.get_close_matches(
        name.casefold()[:_NAME_CHARS_MAX], by_folded, n=1, cutoff=_SIMILARITY_MIN
    )
    return f": did you mean {by_folded[close[0]]!r}?" if close else ""


def name_with_suffix(source: str, suffix: str) -> str:
    """Return the name of a companion topic, such as a dead-letter topic, by appending ``suffix`` to
    ``source``.

    If the result would be too long, ``source`` is truncated and a hash is added to keep the name unique.
    """
    if len(source) + len(suffix) <= _NAME_CHARS_MAX:
        return source + suffix
    import hashlib

    digest = hashlib.sha256(source.encode()).hexdigest()[:_DIGEST_CHARS]
    kept_chars = _NAME_CHARS_MAX - len(suffix) - _DIGEST_CHARS - len("-")
    return f"{source[:kept_chars]}-{digest}{suffix}"


def parse_servers(servers: str | Iterable[str]) -> tuple[tuple[str, int], ...]:
    """Parse "host:port,host:port", or a list of "host:port" strings, into (host, port) pairs.

    Raises:
        ConfigError: an address is invalid, or the list is empty.
    """
    texts = servers.split(",") if isinstance(servers, str) else list(servers)
    addresses = []
    for text in texts:
        match = ADDRESS.fullmatch(text.strip()) if isinstance(text, str) else None
        if match is None or not 0 < int(match["port"] or 0) < 65536:
            shown = redact_address(servers if isinstance(servers, str) and "@" in servers else str(text))
            raise ConfigError(f"servers: {shown!r} is not a valid address: expected host:port,host:port")
        addresses.append((match["host"].strip("[]"), int(match["port"])))
    if not addresses:
        raise ConfigError("servers must contain at least one address")
    return tuple(addresses)
