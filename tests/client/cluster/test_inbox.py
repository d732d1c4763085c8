"""Tests the wait that all blocking calls share."""

import signal
import sys
import threading

import pytest
from waiting import until

from raftlog.client.cluster import inbox
from raftlog.client.cluster.inbox import wait_within


@pytest.fixture
def latch(monkeypatch):
    monkeypatch.setattr(inbox, "SIGNAL_CHECK_S", 0.01)
    latch = threading.Lock()
    latch.acquire()
    return latch


@pytest.mark.parametrize("timeout", [None, 3600, float("inf")])
def test_a_waiting_main_thread_handles_a_signal_that_another_thread_has_received(latch, timeout):
    """The kernel may give a signal to any thread. A queue's worker then never stopped after its SIGTERM."""

    def is_waiting():
        return sys._current_frames()[threading.main_thread().ident].f_code is wait_within.__code__

    def receive_signal():
        until("the main thread waits", is_waiting)
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)

    other = threading.Thread(target=receive_signal)
    previous = signal.signal(signal.SIGUSR1, lambda *_: latch.release())
    try:
        other.start()
        assert wait_within(latch.acquire, timeout)
    finally:
        other.join()
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("timeout", [-1, 0, 0.005, 0.035])
def test_the_wait_ends_at_its_timeout(latch, timeout):
    assert not wait_within(latch.acquire, timeout)
