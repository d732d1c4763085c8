"""Runs a broker beside a job that uses all CPUs and crosses the threshold of Ray's memory monitor.

The threshold is set a little above the machine's present use, so the machine never really runs short.
"""

import itertools
import time

import psutil
import pytest
import ray
from ray.exceptions import RayError
from ray_nodes import local_ray
from waiting import until

import raftlog
from raftlog.actors.cluster.discovery import broker_actor
from raftlog.errors import NotRunning

pytestmark = [pytest.mark.ray, pytest.mark.slow]

HEADROOM = 3 << 30
STEP = 100 << 20


def broker_pid():
    try:
        info = ray.get(broker_actor("default", 0).call.remote("info"))
    except NotRunning, RayError:
        return None
    return info and info.pid


def restart_broker():
    before = broker_pid()
    ray.kill(broker_actor("default", 0))
    until("the broker has restarted", lambda: broker_pid() not in (None, before))


def spin(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def leak():
    """Allocate twice the headroom, slowly enough for the monitor to react."""
    kept = []
    for _ in range(2 * HEADROOM // STEP):
        kept.append(bytearray(b"x") * STEP)
        spin(0.1)


class Leaker:
    def ping(self):
        pass

    def leak(self):
        leak()


class Writer:
    def __init__(self, log):
        self._log, self._producer, self._numbers = log, log.producer(), itertools.count()

    def write_until_done(self, ref, what):
        """Write one record at a time until Ray has finished with ``ref``, and print how long that took."""
        times = []
        while not times or not ray.wait([ref], timeout=0.02)[0]:
            began = time.monotonic()
            self._producer.send("numbers", str(next(self._numbers)).encode()).result()
            times.append(time.monotonic() - began)
        times.sort()
        print(
            f"{what}: {len(times)} writes, median {times[len(times) // 2]:.3f} s, slowest {times[-1]:.2f} s"
        )

    def check(self):
        self._producer.close()
        with self._log.consumer("numbers") as consumer:
            found = [int(record.value) for record in consumer.records(until="end")]
        assert found == list(range(next(self._numbers)))


def test_a_broker_outlasts_a_job_that_takes_all_cpus_and_memory(tmp_path):
    memory = psutil.virtual_memory()
    threshold = (memory.total - memory.available + HEADROOM) / memory.total
    settings = {
        "RAY_memory_usage_threshold": f"{threshold:.3f}",
        "RAY_max_kill_memory_buffer_bytes": str(5 * STEP),
        "RAY_worker_niceness": "15",  # Ray's default, which the other tests turn off.
    }
    with local_ray(**settings):
        log = raftlog.start(data_dir=tmp_path, broker_cpus=1, broker_memory="1GiB")
        log.create_topic("numbers", partitions=1)
        writer, task = Writer(log), ray.remote(spin)
        until("a CPU is reserved", lambda: ray.available_resources().get("CPU") == 1)
        writer.write_until_done(task.remote(0), "the first task starts")

        # More tasks are waiting than the node has CPUs, so they would take any CPU that a broker releases.
        waiting = [task.remote(5) for _ in range(60)]
        writer.write_until_done(waiting[0], "all of Ray's CPUs busy")
        restart_broker()
        assert not ray.wait(waiting[-1:], timeout=0)[0], "the broker must not wait for the job"
        for ref in reversed(waiting):
            ray.cancel(ref, force=True)
        unreserved = [task.options(num_cpus=0).remote(10) for _ in range(2 * psutil.cpu_count())]
        writer.write_until_done(unreserved[0], "twice as many busy processes as cores")
        ray.get(unreserved)

        broker = broker_pid()
        leaking = ray.remote(leak).options(max_retries=0).remote()
        writer.write_until_done(leaking, "a task leaks memory")
        with pytest.raises(ray.exceptions.OutOfMemoryError):
            ray.get(leaking)
        assert broker_pid() == broker, "Ray must kill the newer process first"

        # The worst case is a leaking actor that is older than the broker and cannot be restarted, because
        # Ray's memory monitor may then kill the broker first.
        actor = ray.remote(Leaker).remote()
        ray.get(actor.ping.remote())
        restart_broker()
        broker, leaking = broker_pid(), actor.leak.remote()
        writer.write_until_done(leaking, "an older actor leaks memory")
        with pytest.raises(RayError):
            ray.get(leaking)
        until("the broker is running", broker_pid)
        print(f"the broker was {'spared' if broker_pid() == broker else 'killed and restarted'}")
        writer.check()
        raftlog.shutdown()
        until("the reservation is released", lambda: ray.available_resources().get("CPU") == 2)
