"""Counts the costs of workloads for ``regress.py``, on the version of raftlog that is on ``PYTHONPATH``.

    python bench/regress_worker.py SEEDS WORKLOAD...

The program prints lines of JSON: first the folder of the package, and then the runs of each workload.
"""

import gc
import json
import math
import os
import random
import statistics
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

import _counting
import _virtual_time
from _counting import meter

SETTLE_S: Final = 1.0


def seed_everything(seed: str) -> None:
    """Derive all random numbers of this process from a seed, including those of generators created later."""
    source = random.Random(seed)

    def seed_generator(generator: Any, given: Any = None, version: int = 2) -> None:
        _seed_generator(generator, source.getrandbits(64) if given is None else given, version)

    random.Random.seed = seed_generator  # type: ignore[method-assign, assignment]
    vars(os).update(urandom=source.randbytes)
    vars(random).update(_urandom=source.randbytes)
    random.seed(seed)


_seed_generator: Final = random.Random.seed


def run_once(workload: str, seed: int, *, is_counted: bool = True) -> dict[str, Any]:
    """Run a workload on a new cluster, and return its totals."""
    from _regress_workloads import BROKERS, WORKLOADS, Run

    from raftlog.testing import LocalCluster

    gc.collect()
    time.sleep(math.ceil(time.monotonic()) - time.monotonic())  # Some timers are aligned with the clock.
    # The client caches producer ids by cluster id, so no two runs may draw the same random numbers.
    seed_everything(f"{workload} {seed} {is_counted}")
    with LocalCluster(BROKERS, kafka=True) as cluster:
        cluster.log.create_topic("records", partitions=1, replication_factor=BROKERS)
        time.sleep(SETTLE_S)
        run = Run(cluster.log, "records", meter.measure if is_counted else lambda **_: nullcontext())
        WORKLOADS[workload](run)
    costs = {name: total / run.records for name, total in meter.costs.items()}
    if run.latencies:
        costs["elapsed µs"] = statistics.mean(run.latencies) * 1e6
    profile = {name: total / run.records for name, total in meter.profile.items()}
    return {"records": run.records, "costs": costs, "profile": profile}


def main(seeds: int, workloads: list[str]) -> None:
    """Run each workload once for every seed."""
    _virtual_time.install()
    _counting.install()
    import raftlog

    print(json.dumps(str(Path(raftlog.__file__).parent)), flush=True)
    for workload in workloads:
        run_once(workload, 0, is_counted=False)  # The first run pays for imports and fills caches.
        print(json.dumps([run_once(workload, seed) for seed in range(seeds)]), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
