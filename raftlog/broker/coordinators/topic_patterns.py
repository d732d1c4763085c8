"""Subscriptions to all topics whose names match a regular expression (KIP-848).

Such a subscription is stored among the names of a member's topics, as ``re2:`` and the expression. No topic
has a colon in its name. Expressions are RE2's, as in Kafka: whatever a client sends, matching takes linear
time.

A member who may not see every topic gets the matching ones that it may see. They are chosen anew with each of
its heartbeats, and stored with the expression: ``re2[orders,payments]:`` and the expression.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from typing import Any, Final

from raftlog.errors import ConfigError

_PREFIX: Final = "re2:"
_RESTRICTED: Final = "re2["
_END: Final = "]:"
_CACHED_MAX: Final = 100_000
PATTERNS_MAX: Final = 100
EXPRESSION_CHARS_MAX: Final = 10_000
"""A user's request has so many expressions of this length: each is compiled, and tried on all names."""


class InvalidPattern(ConfigError):
    """A regular expression that RE2 does not accept."""


def is_pattern(topic: str) -> bool:
    """Whether a member's subscription is an expression, and not a name."""
    return topic.startswith((_PREFIX, _RESTRICTED))


def pattern_of(expression: str) -> str:
    """The subscription for an expression.

    Raises:
        InvalidPattern: it is no expression, or the package google-re2 is missing.
    """
    _compile(expression)
    return _PREFIX + expression


def check_expressions(expressions: Collection[str]) -> None:
    """Raise InvalidPattern if these are too many or too long for a user's request."""
    if len(expressions) > PATTERNS_MAX or any(len(each) > EXPRESSION_CHARS_MAX for each in expressions):
        raise InvalidPattern(
            f"at most {PATTERNS_MAX} regular expressions of {EXPRESSION_CHARS_MAX} characters are matched"
        )


def expression_of(pattern: str) -> str:
    """The expression of a subscription."""
    if pattern.startswith(_RESTRICTED):
        return pattern.partition(_END)[2]
    return pattern.removeprefix(_PREFIX)


def restrict(
    topics: Collection[str], names: Collection[str], is_visible: Callable[[str], bool] | None
) -> tuple[str, ...]:
    """The subscription of a member who may see some topics only.

    Args:
        topics: names and patterns.
        names: of the topics that exist.
        is_visible: whether the member may see a topic; None: it may see all.

    Raises:
        InvalidPattern.
    """
    if is_visible is not None:
        check_expressions([expression_of(each) for each in topics if is_pattern(each)])
    return tuple(
        sorted({_restrict(each, names, is_visible) if is_pattern(each) else each for each in topics})
    )


def _restrict(pattern: str, names: Collection[str], is_visible: Callable[[str], bool] | None) -> str:
    expression = expression_of(pattern)
    if is_visible is None:
        return _PREFIX + expression
    found = sorted(name for name in names if matches(expression, name) and is_visible(name))
    return _RESTRICTED + ",".join(found) + _END + expression


def resolve(topics: Iterable[str], names: Iterable[str]) -> set[str]:
    """The topics of a subscription.

    Args:
        topics: names and patterns.
        names: of the topics that exist.
    """
    found = {topic for topic in topics if not is_pattern(topic)}
    expressions = [expression_of(topic) for topic in topics if topic.startswith(_PREFIX)]
    for topic in topics:
        if topic.startswith(_RESTRICTED):
            found.update(filter(None, topic.removeprefix(_RESTRICTED).partition(_END)[0].split(",")))
    if expressions:
        found.update(name for name in names if any(matches(each, name) for each in expressions))
    return found


@lru_cache(_CACHED_MAX)
def matches(expression: str, name: str) -> bool:
    """Whether an expression matches a whole name; raises InvalidPattern if it is none."""
    return _compile(expression).fullmatch(name) is not None


@lru_cache(1_000)
def _compile(expression: str) -> Any:
    try:
        import re2
    except ImportError as error:
        raise InvalidPattern("regular expressions need google-re2: install raftlog[kafka]") from error
    options = re2.Options()
    options.log_errors = False
    try:
        return re2.compile(expression, options)
    except re2.error as error:
        reason = bytes(error.args[0]).decode(errors="replace")
        raise InvalidPattern(f"invalid regular expression {expression!r}: {reason}") from error
