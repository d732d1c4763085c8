"""Tests the helper that derives more random inputs from those that Hypothesis has drawn."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.random_inputs import recombined

words = st.text("ab", min_size=3, max_size=9)


def test_derived_inputs_are_new_and_as_long_as_the_drawn_ones() -> None:
    seen: list[tuple[str, int]] = []

    @settings(max_examples=30)
    @given(words, st.integers(0, 1000))
    def note(word: str, number: int) -> None:
        seen.append((word, number))

    with recombined(note, 1000):
        note()
    drawn, more = seen[:-1000], seen[-1000:]
    assert len(drawn) >= 30
    assert len(set(more) - set(drawn)) > 100
    assert {word for word, _ in more} - {word for word, _ in drawn}
    assert {len(word) for word, _ in more} <= set(range(3, 10))
    assert {number for _, number in more} <= {number for _, number in drawn}


def test_failing_input_is_shown() -> None:
    drawn: set[str] = set()

    @settings(max_examples=30)
    @given(word=words)
    def refuse_new(word: str) -> None:
        if is_drawing:
            drawn.add(word)
        assert word in drawn

    def draw() -> None:
        nonlocal is_drawing
        refuse_new()
        is_drawing = False

    is_drawing = True
    with pytest.raises(AssertionError) as caught, recombined(refuse_new, 1000):
        draw()
    assert caught.value.__notes__[-1].startswith("with {'word': '")
