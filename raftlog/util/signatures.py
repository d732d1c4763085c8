"""Reads the signatures of users' functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, with a ``ForwardRef`` for each annotation that cannot be evaluated.

    By default, ``inspect.signature`` raises NameError if an annotation uses a name that is imported only for
    type checkers, although such a function can be called.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
