"""Which program is killed when a node is nearly out of memory."""

import asyncio
from dataclasses import replace

import pytest

from raftlog.deployment.observed import Job
from raftlog.deployment.on_ray import job_memory
from raftlog.deployment.on_ray.job_memory import MemoryGuard, NodeMemory

GIB = 1 << 30


@pytest.mark.parametrize(
    ("others", "programs", "killed"),
    [
        pytest.param(10, {"large": (60, 59), "leaking": (21, 1)}, ["leaking"], id="furthest above"),
        pytest.param(10, {"large": (60, 1), "small": (19, 1)}, [], id="a reservation is not a limit"),
        pytest.param(92, {"innocent": (1, 0)}, [], id="something else uses the memory"),
    ],
)
def test_only_the_cause_of_a_shortage_is_killed(deployments, others, programs, killed):
    job = Job("", "app", "0f", 1, 0, 1, "running", node_id="node")
    jobs = [replace(job, id=name, reserved_bytes=each[1] * GIB) for name, each in programs.items()]
    used = {name: each[0] * GIB for name, each in programs.items()}

    async def call(job, function):
        await asyncio.sleep(0.01)
        if function is job_memory.measure_node:
            return NodeMemory(others * GIB + sum(used.values()), 100 * GIB, 0.95)
        return used.pop(job.id) if function is job_memory.kill_program else used[job.id]

    guard = MemoryGuard(lambda: jobs, call)
    deployments.loop.run_as("ray", guard.run())
    deployments.loop.run_for(5)
    assert [*programs.keys() - used.keys()] == [*guard.kill_reasons] == killed
    for reason in guard.kill_reasons.values():
        assert "nearly out of memory (91% used): it used 23GB" in reason


def test_this_node_can_be_measured():
    memory = job_memory.measure_node(None)
    assert 0 < memory.used_bytes < memory.total_bytes
