"""Helpers that test_event_time.py shares with other tests."""

DAY = 86_400_000


def at(*times, key=b"k"):
    return [(key, b"", each) for each in times]
