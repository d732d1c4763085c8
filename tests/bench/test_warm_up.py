"""The benchmarks measure Kafka only after its JVM has stopped compiling and getting faster."""

import os
import sys
from types import SimpleNamespace

import pytest
from _warm_up import compiler_seconds, repeat_until_warm


class FakeJvm:
    """Each step takes five seconds, during which the compilers use the next of the given numbers of cores."""

    def __init__(self, monkeypatch, cores, figures=()):
        self.cores, self.figures = iter(cores), iter(figures)
        self.now = self.compiled_s = 0.0
        monkeypatch.setattr("_warm_up.time", SimpleNamespace(perf_counter=lambda: self.now))

    def step(self):
        self.now += 5
        self.compiled_s += 5 * next(self.cores)
        return next(self.figures, {})

    def warm_up(self, limit_s):
        return repeat_until_warm(self.step, lambda: self.compiled_s, limit_s)


def test_a_short_pause_of_the_compilers_does_not_end_the_warm_up(monkeypatch):
    jvm = FakeJvm(monkeypatch, [0.7, 0.6, 0.0, 0.0, 0.5, 0.05, 0.05, 0.05, 0.05])
    jvm.warm_up(limit_s=400)
    assert jvm.now == 40


def test_a_jvm_that_keeps_compiling_fails_the_benchmark(monkeypatch):
    jvm = FakeJvm(monkeypatch, [0.6] * 100)
    with pytest.raises(TimeoutError, match=r"after 60 s: its compilers still use 0\.60 cores"):
        jvm.warm_up(limit_s=60)


@pytest.mark.parametrize(("name", "factor"), [("per_s", 1.05), ("cpu_us", 0.95)])
def test_idle_compilers_do_not_end_the_warm_up_while_kafka_improves(monkeypatch, name, factor):
    figures = [{"per_s": 100, "cpu_us": 100} | {name: 100 * factor ** min(step, 20)} for step in range(100)]
    steps = FakeJvm(monkeypatch, [0.0] * 100, figures).warm_up(limit_s=400)
    assert [each[name] for each in steps] == [each[name] for each in figures[: len(steps)]]
    assert 120 <= steps[-1]["at_s"] <= 160, "Kafka improves for 105 s, and then two periods are compared"


def test_a_rate_that_keeps_rising_fails_the_benchmark(monkeypatch):
    jvm = FakeJvm(monkeypatch, [0.0] * 100, ({"per_s": 1.02**step, "cpu_us": 1} for step in range(100)))
    with pytest.raises(TimeoutError, match=r"its rate changed by \+13%"):
        jvm.warm_up(limit_s=100)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_process_without_compiler_threads_does_not_count_as_warm():
    with pytest.raises(RuntimeError, match="cannot tell whether Kafka is warm"):
        compiler_seconds([os.getpid()])
