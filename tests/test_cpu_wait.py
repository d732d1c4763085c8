"""Tests the reading of a thread's wait for a CPU."""

import os
from contextlib import closing

import pytest

from raftlog.util import cpu_wait
from raftlog.util.cpu_wait import CpuWait


def test_the_wait_is_the_second_field_and_is_read_again_each_time(tmp_path, monkeypatch):
    path = tmp_path / "schedstat"
    monkeypatch.setattr(cpu_wait, "_PATH", str(path))
    with closing(CpuWait()) as wait:
        path.write_text("7000000000 1500000000 12\n")
        assert wait.total_s() == 1.5
        path.write_text("8000000000 2000000000 13\n")
        assert wait.total_s() == 2.0


@pytest.mark.parametrize("content", [None, "", "one two three"])
def test_a_system_that_does_not_report_the_wait_has_none(tmp_path, monkeypatch, content):
    path = tmp_path / "schedstat"
    monkeypatch.setattr(cpu_wait, "_PATH", str(path))
    if content is not None:
        path.write_text(content)
    wait = CpuWait()
    assert (wait.total_s(), wait.total_s()) == (0.0, 0.0)


@pytest.mark.skipif(not os.path.exists(cpu_wait._PATH), reason="the kernel has no scheduler statistics")
def test_the_kernels_file_can_be_read():
    with closing(CpuWait()) as wait:
        assert wait.total_s() <= wait.total_s()
        assert wait._fd >= 0
