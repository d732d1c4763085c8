"""Measures several contenders in alternating rounds, so that drift of the machine affects all of them."""

import gc
import multiprocessing
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from statistics import median
from typing import Any

from _report import console

Metrics = dict[str, float]
Rounds = dict[str, dict[str, list[float]]]
"""Maps each contender and metric to its value in each round."""


def alternate(title: str, contenders: Mapping[str, Callable[[], Metrics]], rounds: int) -> Rounds:
    """Run each contender once per round, starting each round with the next one, and print the medians."""
    names = list(contenders)
    results: Rounds = {name: {} for name in names}
    for number in range(rounds):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            os.sync()  # so that no contender pays for the unsynced writes of the previous one
            gc.collect()
            for metric, value in contenders[name]().items():
                results[name].setdefault(metric, []).append(value)
    for name, metrics in results.items():
        medians = ", ".join(f"{metric} {median(values):,.2f}" for metric, values in metrics.items())
        console.print(f"{title}, {name}: {medians}")
    return results


def in_new_process(contender: Callable[..., Any], *given: Any) -> Any:
    """Run a contender in a new process, and return its result."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(contender, *given).result()
