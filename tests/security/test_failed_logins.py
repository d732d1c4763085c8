"""Repeated failed logins cause growing delays, without affecting other users."""

import pytest

from raftlog.security.login import (
    ADDRESS_FREE_FAILURES,
    DELAY_MAX_S,
    FORGET_AFTER_S,
    REMEMBERED_MAX,
    USER_FREE_FAILURES,
    FailedLogins,
)


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def fail(failures: FailedLogins, host: str, user: str, times: int) -> list[float]:
    """Fail to log in ``times`` times, and return the delay of each response."""
    delays = []
    for _ in range(times):
        delays.append(failures.delay_s(host, user))
        failures.failed(host, user)
    return delays


def test_delay_starts_after_a_few_failures_and_grows_up_to_a_limit() -> None:
    failures = FailedLogins(Clock())
    delays = fail(failures, "a", "ann", 20)
    assert delays[: USER_FREE_FAILURES + 1] == [0.0] * (USER_FREE_FAILURES + 1)
    assert 0 < delays[USER_FREE_FAILURES + 1] < delays[USER_FREE_FAILURES + 2]
    assert delays == sorted(delays)
    assert delays[-1] == DELAY_MAX_S


def test_other_addresses_are_not_delayed() -> None:
    failures = FailedLogins(Clock())
    fail(failures, "a", "ann", 1000)
    assert failures.delay_s("b", "ann") == 0


def test_an_address_that_tries_many_users_is_delayed_too() -> None:
    failures = FailedLogins(Clock())
    for number in range(ADDRESS_FREE_FAILURES + 1):
        assert failures.delay_s("a", f"user-{number}") == 0
        failures.failed("a", f"user-{number}")
    assert failures.delay_s("a", "another") > 0


def test_a_login_that_succeeds_clears_the_user_and_not_the_address() -> None:
    failures = FailedLogins(Clock())
    fail(failures, "a", "ann", USER_FREE_FAILURES + 1)
    failures.succeeded("a", "ann")
    assert failures.delay_s("a", "ann") == 0
    fail(failures, "a", "ann", ADDRESS_FREE_FAILURES)
    failures.succeeded("a", "ann")
    assert failures.delay_s("a", "ann") > 0


@pytest.mark.slow
def test_failures_are_forgotten_and_take_little_memory() -> None:
    clock = Clock()
    failures = FailedLogins(clock)
    fail(failures, "a", "ann", 10)
    clock.now += FORGET_AFTER_S
    assert failures.delay_s("a", "ann") == 0
    for number in range(2 * REMEMBERED_MAX):
        failures.failed(str(number), "ann")
    assert len(failures._failures) == REMEMBERED_MAX
