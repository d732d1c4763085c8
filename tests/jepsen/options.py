"""The options of a Jepsen run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Options:
    """The arguments of :mod:`tests.jepsen.__main__`, as the process of the run gets them.

    Args:
        jars: the folder that has Jepsen.
        isolated: the machines of a world have networks and disks of their own.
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
