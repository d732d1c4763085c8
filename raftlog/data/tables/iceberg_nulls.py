"""Corrects pyiceberg, which makes an empty list or map of a null one if its items are structs.

It builds such arrays anew without their nulls whenever it writes or reads a file, on threads of its own and
without a way to pass it anything. So the two methods are wrapped, for the whole process. Where a release has
kept the nulls, that changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

import numpy as np
import pyarrow as pa
from pyiceberg.io.pyarrow import ArrowProjectionVisitor


@cache
def keep_nulls() -> None:
    """Call this before pyiceberg writes or reads rows."""
    for name in ("list", "map"):
        setattr(ArrowProjectionVisitor, name, _with_nulls(getattr(ArrowProjectionVisitor, name)))


def _with_nulls(project: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(project)
    def corrected(visitor: Any, kind: Any, given: pa.Array | None, *parts: Any) -> Any:
        made = project(visitor, kind, given, *parts)
        if given is None or made is None or made.null_count == given.null_count:
            return made
        return made.take(pa.array(np.arange(len(given)), mask=given.is_null().to_numpy(zero_copy_only=False)))

    return corrected
