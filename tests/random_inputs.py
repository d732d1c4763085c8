"""How many random inputs a test gets."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from hypothesis import settings
from hypothesis import strategies as st

MORE: Final = int(os.environ.get("INPUTS", "0"))
"""So many more inputs for each parser, see :func:`recombined`."""
_USUAL: Final = 100
"""What Hypothesis draws if nothing else is said."""
_KNOWN_MAX: Final = 5000
"""So many values of an argument are combined with each other."""
_ATTEMPTS: Final = 20
"""To make an input that was not there before."""


def examples(count: int) -> int:
    """Return ``count`` for ``settings(max_examples=…)``, or a quarter of it in ``make test``.

    The profile of ``make test`` draws the same examples every time, so additional ones find little there.
    """
    return count // 4 if settings.default is settings.get_profile("same") else count


def inputs(count: int, *, parts: int = 1) -> int:
    """For ``settings(max_examples=…)``.

    Args:
        count: how many usually. If a profile wants more, it gets them.
        parts: the test runs so many times, and each run draws its part of what the profile wants, or of
            ``MORE``: such tests draw while they run, so nothing can be recombined.
    """
    wanted = max(settings.default.max_examples, MORE if parts > 1 else 0)
    return count if wanted <= _USUAL else max(count, wanted // parts)


@contextmanager
def recombined(test: Any, count: int) -> Iterator[None]:
    """Run a test of Hypothesis within this context. Afterwards the test is called with ``count`` inputs more,
    which are made of those that it got.

    To draw an input takes Hypothesis a millisecond, and to read it most parsers a tenth of that.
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
        return  # it draws while it runs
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
    """One of these values, or the begin of one and the end of another, no longer than both. In bytes, one may
    change."""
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
"""As numbers of variable length these are small, negative, huge, or too long."""
damages: Final = st.lists(
    st.tuples(st.integers(0, 999), st.integers(0, 3), st.sampled_from(_TRICKY) | st.binary(max_size=3)),
    max_size=3,
)
"""For :func:`damaged`: where, how many bytes go, and what comes."""


def damaged(sound: bytes, changes: list[tuple[int, int, bytes]]) -> bytes:
    """Bytes that are nearly right get further in a parser than random ones."""
    for place, count, instead in changes:
        at = place % (len(sound) + 1)
        sound = sound[:at] + instead + sound[at + count :]
    return sound
