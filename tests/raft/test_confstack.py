"""The configurations in a log follow its appends and truncations."""

import pytest

from raftlog.raft.confstack import ConfStack, encode_conf
from raftlog.raft.types import ConfState, Entry
from raftlog.record.frame import FrameKind

CONF = ConfState((1, 2, 3))


def conf_entry(index: int, conf: ConfState) -> Entry:
    return Entry.create(0, FrameKind.CONF, 1, index, 0, encode_conf(conf))


def test_the_stack_follows_appends_and_truncations() -> None:
    stack = ConfStack([(0, CONF)])
    four, five = ConfState((1, 2, 3, 4)), ConfState((1, 2, 3, 4, 5))
    stack.push(conf_entry(10, four))
    stack.push(conf_entry(20, five))
    assert stack.current == five
    assert [stack.at(index) for index in (0, 9, 10, 19, 20, 99)] == [CONF, CONF, four, four, five, five]
    assert list(stack.possible(5)) == [five, four, CONF]
    assert list(stack.possible(10)) == [five, four]
    assert list(stack.possible(20)) == [five]
    assert not stack.truncate(21)
    assert stack.truncate(20)
    assert (stack.current, stack.current_index) == (four, 10)
    stack.forget_below(9)
    assert list(stack) == [(0, CONF), (10, four)]
    stack.forget_below(10)
    assert list(stack) == [(10, four)]
    with pytest.raises(AssertionError, match="no configuration known at 9"):
        stack.at(9)
    stack.restore(50, five)
    assert list(stack) == [(50, five)]
