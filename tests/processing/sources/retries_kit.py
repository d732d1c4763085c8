"""Helpers that test_retries.py shares with other tests."""

from __future__ import annotations


def numbers(world, topic="out"):
    return sorted(int(each.split()[0]) for each in world.values(topic))


def echo(record, state=None):
    return record.value
