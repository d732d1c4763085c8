"""Shares the fixtures of the client's tests."""

from tests.client.conftest import world

__all__ = ["world"]
