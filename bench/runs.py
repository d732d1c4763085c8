"""Measures how long ``log.run`` takes to store the result of a step, and to open a run with many steps.

    python bench/runs.py                     100,000 steps
    python bench/runs.py --steps 10000

The cluster has three brokers on the same machine, without Ray.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from raftlog.testing import LocalCluster

ALONE = 1_000
THREADS = 64


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000)
    steps = parser.parse_args().steps
    with LocalCluster(brokers=3) as cluster:
        log = cluster.log
        log.run("first").close()  # whatever is made on first use is there now
        with timed("begin a run"):
            run = log.run("large")
        with run:
            with timed(f"{steps:,} steps on {THREADS} threads"), ThreadPoolExecutor(THREADS) as threads:
                list(threads.map(lambda number: run.step(f"step {number}", result, number), range(steps)))
            with timed(f"{ALONE:,} more, one after another"):
                for number in range(steps, steps + ALONE):
                    run.step(f"step {number}", result, number)
        with log.run("small") as run:
            run.step("step", result, 0)
        with timed("open a run of one step"):
            run = log.run("small")
        run.close()
        with timed("open the large run"):
            run = log.run("large")
        with run:
            with timed(f"get its {len(run.finished):,} results"):
                if any(run.step(f"step {each}", int) != result(each) for each in range(steps + ALONE)):
                    raise SystemExit("a result was lost")
            with timed("forget them"):
                run.forget()


def result(number: int) -> dict[str, object]:
    """About 50 bytes of JSON."""
    return {"file": f"s3://bucket/part-{number:08d}", "rows": number}


@contextmanager
def timed(what: str) -> Iterator[None]:
    """Print how long the block takes."""
    began = time.perf_counter()
    yield
    print(f"{what}: {time.perf_counter() - began:.3f} s", flush=True)


if __name__ == "__main__":
    main()
