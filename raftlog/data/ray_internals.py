"""Gives guarded access to the logical plan of a Dataset, which is private to Ray Data.

A Ray release may change the plan at any time. Missing such a change could lose or repeat records, so every
function here raises an error instead of guessing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import ray
import ray.data

from raftlog.errors import ConfigError


def unsupported_ray(purpose: str, problem: object) -> ConfigError:
    """Return the error for a Ray release whose private API is not what raftlog expects."""
    return ConfigError(
        f"raftlog uses a private API of Ray Data to {purpose}, and Ray {ray.__version__} has changed that "
        f"API ({problem})",
        hint="upgrade raftlog, or install a Ray release that this raftlog was tested with",
    )


@contextmanager
def using_private_api(purpose: str) -> Iterator[None]:
    """Turn a missing attribute of a Ray object into a ConfigError that says what to do."""
    try:
        yield
    except AttributeError as error:
        raise unsupported_ray(purpose, error) from error


def operators_of(ds: ray.data.Dataset) -> list[Any]:
    """Return all operators of a Dataset's logical plan, beginning with the last one."""
    if not hasattr(ds, "write_datasink"):
        raise TypeError(f"expected a ray.data.Dataset, got {type(ds).__name__}")
    with using_private_api("find the topics that a Dataset reads"):
        return list(_with_inputs(ds._logical_plan.dag))


def _with_inputs(operator: Any) -> Iterator[Any]:
    yield operator
    for each in operator.input_dependencies:
        yield from _with_inputs(each)


def passes_numpy(operator: Any) -> bool:
    """Return whether an operator gives its rows to a user's function as NumPy arrays."""
    if type(operator).__name__ == "MapBatches":
        with using_private_api("find the batch format of map_batches"):
            return operator.batch_format in ("default", "numpy")
    return hasattr(operator, "fn") and getattr(operator, "batch_format", None) in ("default", "numpy")


def limited_reads(ds: ray.data.Dataset) -> Iterator[tuple[Any, int]]:
    """Yield the datasources that a ``limit`` may stop early, each with the number of rows that it certainly
    gets to read.

    A limit after a sort, a shuffle or an aggregation does not count, because those consider every row.
    """
    for operator in operators_of(ds):
        if type(operator).__name__ != "Limit":
            continue
        with using_private_api("find the reads that limit() shortens"):
            for read in _streaming_inputs(operator):
                if hasattr(read, "datasource"):
                    # A transformation between the two may turn one row into many.
                    is_next = read is operator.input_dependencies[0]
                    yield read.datasource, getattr(operator, "limit", 0) if is_next else 0


def _streaming_inputs(operator: Any) -> Iterator[Any]:
    yield operator
    is_all_to_all = any(each.__name__ == "AbstractAllToAll" for each in type(operator).__mro__)
    only_moves_rows = type(operator).__name__ == "Repartition" and not getattr(operator, "keys", None)
    for each in operator.input_dependencies if only_moves_rows or not is_all_to_all else ():
        yield from _streaming_inputs(each)
