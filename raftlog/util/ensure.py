"""Assertions that stay enabled under ``python -O``."""


def ensure(condition: object, *details: object) -> None:
    """Raise AssertionError if a condition that the following code relies on does not hold.

    ``python -O`` removes ``assert`` statements, including any calls in them. Use ``assert`` only for the type
    checker, and in ``check_invariants``, which only tests call.

    The call and its arguments cost time even if the condition holds. Code that runs for every Raft message or
    log entry therefore raises AssertionError in an ``if`` statement instead.

    Args:
        condition: the condition that must be true.
        details: values that help to debug a failure. They are formatted only if the check fails.

    Raises:
        AssertionError: the condition is false.
    """
    if not condition:
        raise AssertionError(*details)
