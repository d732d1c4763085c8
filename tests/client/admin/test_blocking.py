"""Checks that the generated blocking admin methods of ``raftlog.Log`` are up to date."""

from tools.make_blocking import OUTPUT_PATH, generate


def test_generated_blocking_methods_match_the_asyncio_log() -> None:
    assert OUTPUT_PATH.read_text() == generate(), (
        "the blocking methods are out of date: run python -m tools.make_blocking"
    )
