"""Checks the function or class that ``queue.work`` is given, and tells how it must be called."""

import inspect
import re
from annotationlib import ForwardRef
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import UnionType
from typing import Annotated, Any, Final, TypeAlias, Union, cast, get_args, get_origin

from raftlog.errors import ConfigError
from raftlog.queues.task import Task
from raftlog.util.signatures import signature_of

Function: TypeAlias = Callable[[Task], Any]

_TASK_ANNOTATION: Final = re.compile(r"\bTask\b")


def is_constructed_once(fn: object) -> bool:
    """Return whether ``fn`` is a class that needs no argument, and whose instances can be called.

    Any other class is called with each task, like a function.
    """
    return isinstance(fn, type) and _defines_call(fn) and _accepts(fn)


async def construct(kind: Callable[..., Any]) -> Function:
    """Construct a class on the running event loop, which the constructor of an async client may need."""
    return check_function(kind())


def check_function(fn: Any) -> Function:
    """Return ``fn``, or raise ConfigError if calling it with a task cannot work."""
    if not callable(fn):
        raise ConfigError(f"fn must be callable, got {fn!r}")
    name = getattr(fn, "__qualname__", fn)
    if inspect.isgeneratorfunction(fn) or inspect.isasyncgenfunction(fn):
        raise ConfigError(
            f"{name} must not be a generator function, because calling it would not run its body"
        )

    _check_constructor(fn)
    try:
        with suppress(ValueError):  # some callables have no inspectable signature
            signature_of(fn, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise ConfigError(f"{name} must take one argument, the task: {error}") from None
    return cast(Function, fn)


def _check_constructor(fn: Any) -> None:
    """Raise ConfigError if the task would go to a class's constructor, although it is meant for ``__call__``.

    The constructor would store the task as one of its settings, and the task would be done without any work.
    """
    kind = fn.func if isinstance(fn, partial) else fn
    if not (isinstance(kind, type) and _has_call_for_task(kind)):
        return

    try:
        first = next(iter(signature_of(fn).parameters.values()), None)
    except ValueError:  # the constructor has no inspectable signature
        return
    # A constructor that names or annotates its first argument as the task does the work itself.
    if first is None or first.name == "task" or _is_task_annotation(first.annotation):
        return

    raise ConfigError(
        f"{kind.__qualname__} has a __call__ for the task, so it must be a class that needs no arguments, "
        f"but its constructor would get each task as {first.name!r}",
        hint=f"pass an instance, as in {kind.__name__}({first.name}=...). If the constructor does the work, "
        "name its argument task, or annotate it as raftlog.Task",
    )


def _defines_call(kind: type) -> bool:
    return any("__call__" in vars(base) for base in kind.__mro__)


def _has_call_for_task(kind: type) -> bool:
    """Return whether the instances of a class can be called with one argument."""
    if not _defines_call(kind):
        return False
    takes_self = not isinstance(inspect.getattr_static(kind, "__call__"), staticmethod | classmethod)
    arguments = (None, None) if takes_self else (None,)
    return _accepts(kind.__call__, *arguments)


def _accepts(function: Callable[..., Any], *arguments: object) -> bool:
    with suppress(TypeError, ValueError):
        signature_of(function).bind(*arguments)
        return True
    return False


def _is_task_annotation(annotation: object) -> bool:
    if isinstance(annotation, ForwardRef):
        annotation = annotation.__forward_arg__
    # A string is not evaluated, because its names may have been imported only for type checkers.
    if isinstance(annotation, str):
        return bool(_TASK_ANNOTATION.search(annotation))
    origin = get_origin(annotation)
    if origin in (Union, UnionType, Annotated):
        return any(map(_is_task_annotation, get_args(annotation)))
    return (origin or annotation) is Task
