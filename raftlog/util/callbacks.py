"""Rejects the ``async`` callbacks that nothing would await."""

import inspect
from collections.abc import Callable
from typing import Any

from raftlog.errors import ConfigError


def check_not_async(name: str, callback: Callable[..., Any] | None, hint: str | None = None) -> None:
    """Raise ConfigError if the callback is defined with ``async def``."""
    if any(map(inspect.iscoroutinefunction, (callback, type(callback).__call__))):
        raise _error(name, hint)


def call_not_async(name: str, callback: Callable[..., Any], *arguments: Any, hint: str | None = None) -> Any:
    """Call the callback. Raise ConfigError if it returns a coroutine, as a lambda or a decorator may."""
    result = callback(*arguments)
    if inspect.iscoroutine(result):
        result.close()
        raise _error(name, hint)
    return result


def _error(name: str, hint: str | None) -> ConfigError:
    return ConfigError(
        f"{name} must be a regular function, got an async one, which would never run", hint=hint
    )
