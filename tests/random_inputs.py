"""Helpers that set the number of random inputs for a test, and that derive further inputs."""

import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from hypothesis import settings
from hypothesis import strategies as st

MORE: Final = int(os.environ.get("INPUTS", "0"))
"""The number of additional inputs for each parser test. See :func:`recombined`."""
_USUAL: Final = 100
"""The default number of examples that Hypothesis draws."""
_KNOWN_MAX: Final = 5000
"""The maximum number of values per argument that are kept for recombination."""
_ATTEMPTS: Final = 20
"""The number of attempts to generate an input that has not been used before."""


def examples(count: int) -> int:
    """Return ``count`` for ``settings(max_examples=…)``, or a quarter of it in ``make test``.

    ``make test`` draws the same examples on every run, so a larger number would rarely find a new bug.
    """
    return count // 4 if settings.default is settings.get_profile("same") else count


def inputs(count: int, *, parts: int = 1) -> int:
    """Return the number of examples for ``settings(max_examples=…)``.

    Args:
        count: The usual number. The active Hypothesis profile can raise it.
        parts: The number of times that the test runs. Each run draws its share of the profile's examples, or
            of ``MORE``, because such tests draw interactively and their inputs cannot be recombined.
    """
    wanted = max(settings.default.max_examples, MORE if parts > 1 else 0)
    return count if wanted <= _USUAL else max(count, wanted // parts)


@contextmanager
def recombined(test: Any, count: int) -> Iterator[None]:
    """Record the inputs of a Hypothesis test that runs in this context, then call the test with ``count``
    further inputs that are derived from them.

    This is faster than drawing more inputs. Hypothesis needs a millisecond to draw one, and most parsers need
    a tenth of that to read it.
    """
    inner: Callable[..., None] = test.hypothesis.inner_test
    drawn: list[dict[str, Any]] = []

    def noted(**arguments: Any) -> None:
        drawn.append(arguments)
        inner(**arguments)

    test.hypothesis.inner_test = noted
    try:
        yield
    finally:
        test.hypothesis.inner_test = inner
    if any(isinstance(value, st.DataObject) for value in drawn[0].values()):
        return  # The test draws interactively, so its inputs cannot be recombined.
    known = {name: [arguments[name] for arguments in drawn] for name in drawn[0]}
    source = random.Random()
    seen: set[int] = set()
    for _ in range(count):
        for _attempt in range(_ATTEMPTS):
            arguments = {name: _made_of(values, source) for name, values in known.items()}
            if (key := hash(repr(arguments))) not in seen:
                break
        seen.add(key)
        for name, values in known.items():
            if len(values) < _KNOWN_MAX:
                values.append(arguments[name])
        try:
            inner(**arguments)
        except BaseException as error:
            error.add_note(f"with {arguments!r}")
            raise


def _made_of(values: list[Any], source: random.Random) -> Any:
    """Return one of the values, or the start of one spliced with the end of another.

    The length of a spliced value lies between those of its two sources. If it is a byte string, one byte may
    also be changed.
    """
    first, second = source.choice(values), source.choice(values)
    if type(first) is not type(second) or not isinstance(first, (bytes, str, list)) or source.random() < 0.2:
        return first
    spliced = first[: source.randint(0, len(first))] + second[source.randint(0, len(second)) :]
    if not min(len(first), len(second)) <= len(spliced) <= max(len(first), len(second)):
        spliced = first
    if isinstance(spliced, bytes) and spliced and source.random() < 0.5:
        at = source.randrange(len(spliced))
        return spliced[:at] + source.randbytes(1) + spliced[at + 1 :]
    return spliced


_TRICKY: Final = (
    *(bytes([each]) for each in (0, 1, 2, 0x7F, 0x80, 0xFF)),
    b"",
    b"\xfe\xff\xff\xff\x07",
    b"\xfe" + 8 * b"\xff" + b"\x01",
    b"\xb0" + 8 * b"\xff" + b"\x01",
    11 * b"\xff",
)
"""Byte sequences that decode to small, negative, huge or overlong varints."""
damages: Final = st.lists(
    st.tuples(st.integers(0, 999), st.integers(0, 3), st.sampled_from(_TRICKY) | st.binary(max_size=3)),
    max_size=3,
)
"""A strategy for the changes that :func:`damaged` applies: (position, bytes to remove, bytes to insert)."""


def damaged(sound: bytes, changes: list[tuple[int, int, bytes]]) -> bytes:
    """Apply changes to valid bytes. Almost valid input reaches deeper into a parser than random input."""
    for place, count, instead in changes:
        at = place % (len(sound) + 1)
        sound = sound[:at] + instead + sound[at + count :]
    return sound
