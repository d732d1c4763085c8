"""Lets a caller stop waiting for a future without cancelling it."""

import asyncio


def shield[T](inner: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future that has the same outcome as ``inner``, but can be cancelled without cancelling
    ``inner``.

    Use this function instead of ``asyncio.shield``. In Python 3.14, once a waiter has been cancelled,
    ``asyncio.shield`` logs any later exception of ``inner`` as an error, even if another waiter or a callback
    handles the exception. With this function, the exception is logged only if nothing retrieves it, as for
    any other future.
    """
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: asyncio.Future[T]) -> None:
        if inner.cancelled():
            outer.cancel()
            return
        error = inner.exception()
        # If ``outer`` is already done, its waiter was cancelled just before this callback ran, and there is
        # nobody to pass the result to. The exception has been retrieved above, so asyncio does not log it.
        if outer.done():
            return
        if error is None:
            outer.set_result(inner.result())
        else:
            outer.set_exception(error)

    inner.add_done_callback(pass_on)
    # When ``outer`` is done or cancelled, remove its callback from ``inner``. Without this, a long-lived
    # ``inner`` would accumulate a callback for every waiter that has timed out.
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer
