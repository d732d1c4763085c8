"""Tests that a query loses its secrets even if it has characters that would end a valid URL."""

import pytest

from raftlog.util.visible import redact_secrets


@pytest.mark.parametrize(
    "text",
    [
        "URL can't contain control characters. '/x?q=new york&key=S3cret' (found at least ' ')",
        "cannot get https://h/x?q=new york&api-key=S3cret&page=2",
        "Max retries exceeded with url: /x?name=o'brien&key=S3cret (Caused",
        "Max retries exceeded with url: /x?ids[]=1&key=S3cret (Caused",
    ],
)
def test_parameters_after_an_unencoded_character_are_redacted(text):
    shown = redact_secrets(text)
    assert "S3cret" not in shown
    assert shown.startswith(text.partition("?")[0])
    assert redact_secrets(shown) == shown


def test_an_ampersand_outside_a_query_stays():
    assert redact_secrets("a/b: flags&mask=0, why?") == "a/b: flags&mask=0, why?"
