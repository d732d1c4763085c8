"""The options of a Jepsen run."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Options:
    """The arguments of :mod:`tests.jepsen.__main__`, which it passes to a child process.

    Args:
        jars: The folder with Jepsen's jars.
        isolated: Whether each broker of :mod:`tests.world` has its own network and disk.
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
