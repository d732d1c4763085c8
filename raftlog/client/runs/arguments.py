"""Computes a digest of a step's arguments, so that a resumed run can notice that they have changed."""

import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from pydantic import BaseModel

_DIGEST_BYTES: Final = 8


def digest_of(fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return a digest that is the same in every process that passes equal arguments.

    Only plain data contributes, such as numbers, strings, dates, paths, and containers and dataclasses of
    these. Other objects, such as connections and ObjectRefs, differ in each process although they mean the
    same, so they all count as equal.
    """
    if isinstance(fn, partial):
        args = (*fn.args, *args)
        kwargs = {**fn.keywords, **kwargs}

    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for name, value in (*enumerate(args), *sorted(kwargs.items())):
        digest.update(_encode(name))
        digest.update(_encode(value))
    return digest.hexdigest().encode()


def hides_arguments(fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a step is a lambda without arguments, by which a program opts out of the comparison."""
    return not args and not kwargs and getattr(fn, "__name__", "") == "<lambda>"


def _encode(value: Any) -> bytes:
    try:
        # Unlike the encoder, to_builtins can also sort dicts whose keys are not strings.
        plain = msgspec.to_builtins(value, enc_hook=_simplify, order="deterministic", builtin_types=[bytes])
        return msgspec.msgpack.encode(plain)
    except TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError:
        # A value such as a cycle, or a set that cannot be sorted, is not compared.
        return msgspec.msgpack.encode(None)


def _simplify(value: Any) -> Any:
    """Convert an object that msgspec cannot encode to plain data, or to None if it is not plain data."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if type(value).__module__ == "numpy" and getattr(value, "shape", None) == ():  # a scalar
        return value.item()
    return dict(value) if isinstance(value, BaseModel) else None
