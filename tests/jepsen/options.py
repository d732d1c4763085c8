"""The options of a Jepsen run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Options:
    """The arguments of :mod:`tests.jepsen.__main__`, as they are passed to the process of the run.

    Args:
        jars: The folder with Jepsen's jars.
        isolated: Whether each machine of a world has its own network and disk.
    """

    jars: str
    seed: int
    seconds: int
    rate: int
    transactions: bool
    subscribe: bool
    tls: bool
    world: bool
    isolated: bool
