"""Counts the work in each turn of a simulated broker, so that tests of stalls need no clock.

A *turn* is one iteration of a real event loop: the callbacks that were ready when it began. The simulated
loop has no iterations, but it runs a node's callbacks in order. A callback that is scheduled at the start of
a turn therefore runs at its end. Work is counted in lines of raftlog's own Python.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import raftlog
from simulator.environment.loop import SimLoop, current_node

LINES_PER_MS = 10_000
"""About how many lines a broker runs in a millisecond, for turning a goal into a limit."""
_PRODUCT = f"{Path(raftlog.__file__).parent}/"


@dataclass
class Turns:
    """The lines that a broker has run in its longest turn, and in all turns together."""

    longest: int = 0
    total: int = 0

    @property
    def longest_ms(self) -> float:
        return self.longest / LINES_PER_MS


@contextmanager
def counted_turns(loop: SimLoop, node: str) -> Iterator[Turns]:
    """Count the turns of a node. The result is complete when the block has ended."""
    turns = Turns()
    lines = 0
    is_in_turn = False

    def end_turn():
        nonlocal lines, is_in_turn
        turns.longest = max(turns.longest, lines)
        turns.total += lines
        lines = 0
        is_in_turn = False

    def count_line(frame, event, argument):
        nonlocal lines
        lines += 1
        return count_line

    def on_call(frame, event, argument):
        nonlocal is_in_turn
        running = current_node.get()
        if running is None or running.name != node or not frame.f_code.co_filename.startswith(_PRODUCT):
            return None
        if not is_in_turn:
            is_in_turn = True
            loop.call_soon(end_turn)
        return count_line

    before = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield turns
    finally:
        sys.settrace(before)
        end_turn()


@contextmanager
def arriving_together(loop: SimLoop, node: str) -> Iterator[None]:
    """Let a node receive in one turn everything that is sent to it in the block."""
    loop.pause(node)
    yield
    loop.run_for(0.05)
    loop.resume(node)
