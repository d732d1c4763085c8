"""Detects whether code runs on behalf of a signal handler, for which Python has no function."""

import inspect
import signal
import sys
import threading
from traceback import walk_stack
from types import FrameType


def is_in_signal_handler() -> bool:
    """Return whether the caller is a signal handler, or a function that one has called."""
    if threading.current_thread() is not threading.main_thread():
        return False
    return any(is_signal_handler(frame) for frame, _ in walk_stack(sys._getframe(1)))


def is_signal_handler(frame: FrameType) -> bool:
    """Return whether Python has called this frame's function to handle a signal.

    Python passes a handler the signal's number and the interrupted frame, which is also the handler's caller.
    This evidence is better than the list of installed handlers. A handler may uninstall itself, and a
    program may call its handler as an ordinary function when it has finished.
    """
    code = frame.f_code
    has_varargs = code.co_flags & inspect.CO_VARARGS
    if frame.f_back is None or (code.co_argcount < 2 and not has_varargs):
        return False

    variables = frame.f_locals
    names = code.co_varnames[: code.co_argcount]
    varargs_index = code.co_argcount + code.co_kwonlyargcount
    varargs = variables.get(code.co_varnames[varargs_index]) if has_varargs else ()
    if isinstance(varargs, tuple) and all(name in variables for name in names):
        arguments = [*(variables[name] for name in names), *varargs]
        return any(argument is frame.f_back for argument in arguments[1:])

    # The function has discarded its arguments, as with ``del signum, frame``.
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    return any(getattr(handler, "__code__", None) is code for handler in handlers)
