"""Subscriptions to all topics whose names match a regular expression (KIP-848).

Such a subscription is stored among the member's topic names as a *pattern*: ``re2:`` followed by the
expression. This is unambiguous, because topic names cannot contain a colon. As in Kafka, expressions use RE2,
so matching takes linear time whatever a client sends.

A member that may not see every topic gets only the matching topics that it may see. These are recomputed on
each of its heartbeats and stored in the pattern, as in ``re2[orders,payments]:`` followed by the expression.
"""

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from typing import Any, Final

from raftlog.errors import ConfigError

_PREFIX: Final = "re2:"
_RESTRICTED_PREFIX: Final = "re2["
_RESTRICTED_LIST_END: Final = "]:"
_PATTERN_CACHE_SIZE: Final = 100_000
PATTERNS_MAX: Final = 100
EXPRESSION_CHARS_MAX: Final = 10_000
"""The maximum length of a regular expression in a user's request.

The broker compiles each expression and matches it against every topic name, which takes time. For the same
reason, ``PATTERNS_MAX`` limits the number of expressions.
"""


class InvalidPattern(ConfigError):
    """A regular expression that RE2 does not accept."""


def is_pattern(topic: str) -> bool:
    """Return True if a subscription entry is a regular expression pattern rather than a topic name."""
    return topic.startswith((_PREFIX, _RESTRICTED_PREFIX))


def pattern_of(expression: str) -> str:
    """Validate a regular expression, and return the subscription entry for it.

    Raises:
        InvalidPattern: The expression is invalid, or the google-re2 package is missing.
    """
    _compile(expression)
    return _PREFIX + expression


def check_expressions(expressions: Collection[str]) -> None:
    """Raise InvalidPattern if a user's request has too many regular expressions, or one that is too long."""
    if len(expressions) > PATTERNS_MAX or any(len(each) > EXPRESSION_CHARS_MAX for each in expressions):
        raise InvalidPattern(
            f"a request can have at most {PATTERNS_MAX} regular expressions of up to "
            f"{EXPRESSION_CHARS_MAX} characters each"
        )


def check_patterns(topics: Iterable[str]) -> None:
    """Raise InvalidPattern if :func:`resolve` would fail for a subscription."""
    for topic in topics:
        if topic.startswith(_PREFIX):
            _compile(expression_of(topic))


def expression_of(pattern: str) -> str:
    """Return the regular expression in a subscription pattern."""
    if pattern.startswith(_RESTRICTED_PREFIX):
        return pattern.partition(_RESTRICTED_LIST_END)[2]
    return pattern.removeprefix(_PREFIX)


def restrict(
    topics: Collection[str], names: Collection[str], is_visible: Callable[[str], bool] | None
) -> tuple[str, ...]:
    """Limit the patterns in a subscription to the topics that the member may see.

    Args:
        topics: The subscribed topic names and patterns.
        names: The names of the existing topics.
        is_visible: Tells whether the member may see a topic. None means that it may see all topics.

    Raises:
        InvalidPattern.
    """
    if is_visible is not None:
        check_expressions([expression_of(topic) for topic in topics if is_pattern(topic)])
    return tuple(
        sorted({_restrict(topic, names, is_visible) if is_pattern(topic) else topic for topic in topics})
    )


def _restrict(pattern: str, names: Collection[str], is_visible: Callable[[str], bool] | None) -> str:
    expression = expression_of(pattern)
    if is_visible is None:
        return _PREFIX + expression
    visible = sorted(name for name in names if matches(expression, name) and is_visible(name))
    return _RESTRICTED_PREFIX + ",".join(visible) + _RESTRICTED_LIST_END + expression


def resolve(topics: Iterable[str], names: Iterable[str]) -> set[str]:
    """Expand a subscription to the set of topic names that it covers.

    Args:
        topics: The subscribed topic names and patterns.
        names: The names of the existing topics.
    """
    resolved = {topic for topic in topics if not is_pattern(topic)}
    expressions = [expression_of(topic) for topic in topics if topic.startswith(_PREFIX)]
    for topic in topics:
        if topic.startswith(_RESTRICTED_PREFIX):
            listed, _, _ = topic.removeprefix(_RESTRICTED_PREFIX).partition(_RESTRICTED_LIST_END)
            resolved.update(filter(None, listed.split(",")))
    if expressions:
        resolved.update(
            name for name in names if any(matches(expression, name) for expression in expressions)
        )
    return resolved


@lru_cache(_PATTERN_CACHE_SIZE)
def matches(expression: str, name: str) -> bool:
    """Return True if the expression matches the whole name. Raise InvalidPattern if it is invalid."""
    return _compile(expression).fullmatch(name) is not None


@lru_cache(1_000)
def _compile(expression: str) -> Any:
    try:
        import re2
    except ImportError as error:
        raise InvalidPattern(
            "cannot subscribe by regular expression, because the broker lacks the google-re2 package: "
            "install raftlog[kafka]"
        ) from error
    options = re2.Options()
    options.log_errors = False
    try:
        return re2.compile(expression, options)
    except re2.error as error:
        reason = bytes(error.args[0]).decode(errors="replace")
        raise InvalidPattern(f"invalid regular expression {expression!r}: {reason}") from error
