"""Helpers that test_evidence.py shares with other tests."""

from __future__ import annotations

from tests.processing.stateful_stage.state_kit import StateWorld


class World(StateWorld):
    def numbers(self, numbers, topic="in", bad=(), bad_value=b"<html>"):
        """Write records whose keys and values are these numbers, with the current time."""
        now = self.loop.wall_ms()
        self.write(((b"%d" % n, bad_value if n in bad else b"%d" % n, now) for n in numbers), topic)

    def keys(self, topic="out"):
        exists = topic in self.ask(lambda log: log.topics())
        return sorted(int(each.key) for each in self.records(topic)) if exists else []

    def down_for(self, seconds, error=ConnectionRefusedError):
        """Return a function that raises for this long, and then returns an output."""
        until = self.loop.time() + seconds

        def serve(*_):
            if self.loop.time() < until:
                raise error
            return b"served"

        return serve
