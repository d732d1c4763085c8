"""The benchmarks measure Kafka only after its JVM has stopped compiling."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

import pytest
from _warm_up import compiler_seconds, repeat_until_compiled


class FakeJvm:
    """Each step takes five seconds, during which the compilers use the next of the given numbers of cores."""

    def __init__(self, monkeypatch, cores):
        self.cores = iter(cores)
        self.now = self.compiled_s = 0.0
        monkeypatch.setattr("_warm_up.time", SimpleNamespace(perf_counter=lambda: self.now))

    def step(self):
        self.now += 5
        self.compiled_s += 5 * next(self.cores)

    def warm_up(self, limit_s):
        repeat_until_compiled(self.step, lambda: self.compiled_s, limit_s)


def test_a_short_pause_of_the_compilers_does_not_end_the_warm_up(monkeypatch):
    jvm = FakeJvm(monkeypatch, [0.7, 0.6, 0.0, 0.0, 0.5, 0.05, 0.05, 0.05, 0.05])
    jvm.warm_up(limit_s=400)
    assert jvm.now == 40


def test_a_jvm_that_keeps_compiling_fails_the_benchmark(monkeypatch):
    jvm = FakeJvm(monkeypatch, [0.6] * 100)
    with pytest.raises(TimeoutError, match=r"still use 0\.60 cores after 60 s"):
        jvm.warm_up(limit_s=60)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_process_without_compiler_threads_does_not_count_as_warm():
    with pytest.raises(RuntimeError, match="cannot tell whether Kafka is warm"):
        compiler_seconds([os.getpid()])
