"""Search patterns match as in familiar command-line tools, and a batch without a match is skipped as a
whole.
"""

import json

import pytest

from raftlog.errors import ConfigError
from raftlog.record.codec import encode_batch
from raftlog.util.record_search import Filter, Pattern, encode_pattern, parse_pattern


@pytest.mark.parametrize(
    ("pattern", "text", "found"),
    [
        ("error", "An ERROR", True),
        ("error", "An Error", True),
        ("Error", "an error", False),
        ("Error", "an Error", True),
        ("größe", "die GRÖSSE", False),
        ("größe", "die GRÖßE", True),
        ("Größe", "die größe", False),
        ("жук", "ЖУК", True),
        ("日本", "in 日本", True),
        ("a.c", "abc", False),
        ("a.c", "A.C", True),
        ("12", "312", True),
        ("", "anything", True),
    ],
)
def test_text_is_found_in_smart_case(pattern: str, text: str, found: bool) -> None:
    assert Pattern(pattern).is_in(text.encode()) is found


@pytest.mark.parametrize("pattern", ["Müller", "müller", "東京", "ärger", "🙂", '"so"', "C:\\new", "a\nb"])
def test_text_is_found_although_json_has_escaped_it(pattern: str) -> None:
    value = json.dumps({"note": 'Müller in 東京, ÄRGER 🙂 "so" C:\\new a\nb'}).encode()
    assert Pattern(pattern).is_in(value)
    assert not Pattern(pattern + "é").is_in(value)


def test_the_escapes_of_other_json_encoders_are_found() -> None:
    assert Pattern("<ü/").find(rb'"\u003C\u00FC\/"') == 1
    assert not Pattern("Über").is_in(rb'"\u00fcber"')


def test_byte_patterns_match_exactly() -> None:
    assert Pattern(b"\xff\x00a").is_in(b"..\xff\x00a..")
    assert not Pattern(b"\xff\x00a").is_in(b"..\xff\x00A..")


def test_a_pattern_is_text_unless_it_is_marked_as_bytes() -> None:
    assert parse_pattern("00ff") == "00ff"
    assert parse_pattern("hex:00 ff") == b"\x00\xff"
    assert parse_pattern("text:hex:00ff") == "hex:00ff"
    assert encode_pattern("é") == b"\xc3\xa9"
    assert encode_pattern("\udcff") == b"\xff"
    with pytest.raises(ConfigError, match="'hex:zz' is not hexadecimal"):
        parse_pattern("hex:zz")


def test_the_key_has_to_be_the_whole_key_and_the_text_may_be_in_the_key_or_the_value() -> None:
    wanted = Filter(b"k1", Pattern("paid"))
    assert wanted.matches(b"k1", b"PAID")
    assert not wanted.matches(b"k11", b"paid")
    assert not wanted.matches(b"k1", b"open")
    assert not wanted.matches(None, b"paid")
    assert not wanted.matches(b"k1", None)
    assert Filter(None, Pattern("k")).matches(b"K1", None)


def test_the_text_may_be_in_the_name_or_the_value_of_a_header() -> None:
    headers = [("none", None), ("Trace", b"AB12")]
    assert Filter(None, Pattern("trace")).matches(None, None, headers)
    assert Filter(None, Pattern("ab12")).matches(None, None, headers)
    assert not Filter(None, Pattern("ab13")).matches(None, None, headers)


def test_a_batch_is_prefiltered_as_a_whole() -> None:
    batch = encode_batch([b"open", b"PAID"], [b"k1", b"k2"], 0)
    assert Filter(None, Pattern("paid")).may_match(batch)
    assert not Filter(None, Pattern("late")).may_match(batch)
    assert not Filter(b"k3").may_match(batch)
    assert not Filter()
    assert Filter().may_match(batch)
    assert Filter(b"")
