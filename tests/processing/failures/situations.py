"""The situations in which user code fails: outages, throttling, bad records and broken code."""

from __future__ import annotations

import math
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from types import SimpleNamespace

import pytest

from raftlog import RetryLater
from raftlog.errors import TimeLimitExceeded

OUTAGE_BEGINS_AT = 20
"""An outage begins with the first call for a record that has at least this number."""


class HTTPError(Exception):
    """An error of the kind that requests and httpx raise."""

    def __init__(self, status, retry_after=None):
        super().__init__(status)
        headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
        self.response = SimpleNamespace(status_code=status, headers=headers)


class Result(Enum):
    """How a run with the default settings ends. None of these has a dead letter."""

    FINISHES = "finishes"
    RAISES = "raises"
    WAITS = "waits"


class Service:
    """What the user's function calls. A situation's ``serve`` uses these methods to decide about a record."""

    def __init__(self, clock):
        self.now, self.random = clock, Random(1)
        self.successes, self.calls = Counter(), 0
        self.began_at, self.down_at = clock(), None
        self._tokens, self._filled_at, self._used = math.inf, clock(), Counter()
        self.not_before = {}
        """For each record, the time before which ``Retry-After`` has asked not to send it again."""

    @property
    def age_s(self):
        return self.now() - self.began_at

    def is_down(self, number, seconds):
        if self.down_at is None and number >= OUTAGE_BEGINS_AT:
            self.down_at = self.now()
        return self.down_at is not None and self.now() < self.down_at + seconds

    def lacks_tokens(self, per_s, cost=1, burst=10):
        self._tokens = min(burst, self._tokens + per_s * (self.now() - self._filled_at))
        self._filled_at, is_short = self.now(), self._tokens < cost
        self._tokens -= 0 if is_short else cost
        return is_short

    def too_many(self, number, retry_after):
        self.not_before[number] = self.now() + retry_after
        return HTTPError(429, retry_after)

    def per_minute(self, number, limit):
        minute, second = divmod(self.now(), 60)
        self._used[minute] += 1
        return self._used[minute] > limit and self.too_many(number, math.ceil(60 - second))


@dataclass(frozen=True)
class Situation:
    """One row of the table.

    Args:
        serve: takes the service, a record's number and the size of its batch. It returns the exception to
            raise, "skip" for no output, "hang", or a false value for a success.
        is_bad: says which records never succeed.
        bad_error: the class that makes dead letters of those records.
        queue_workers: how many programs call ``queue.work``.
    """

    serve: Callable
    result: Result = Result.FINISHES
    is_bad: Callable = lambda number: False
    bad_error: type | None = None
    queue_workers: int = 1
    count: int = 120
    until: str | None = "end"
    settings: dict = field(default_factory=dict)


def down(seconds, is_hit=lambda number: True, error=ConnectionRefusedError):
    return lambda service, number, _: service.is_down(number, seconds) and is_hit(number) and error()


def bad(is_bad, make_error=KeyError, bad_error=None, **changes):
    return Situation(
        lambda _, n, __: is_bad(n) and make_error(), Result.RAISES, is_bad, bad_error or make_error, **changes
    )


def hang_at_50(_service, number, _size):
    return number == 50 and "hang"


def malformed_json():
    with closing(sqlite3.connect(":memory:")) as database, pytest.raises(sqlite3.OperationalError) as caught:
        database.execute("SELECT json('{')")
    return caught.value


def dynamodb_throttling():
    response = {
        "Error": {"Code": "ProvisionedThroughputExceededException"},
        "ResponseMetadata": {"HTTPStatusCode": 400},
    }
    return pytest.importorskip("botocore.exceptions").ClientError(response, "PutItem")


def exhausted_retry():
    urllib3 = pytest.importorskip("urllib3")
    with pytest.raises(urllib3.exceptions.MaxRetryError) as caught:
        urllib3.Retry(0).increment("GET", "/", urllib3.HTTPResponse(status=429))
    return caught.value


def absurd_date():
    return HTTPError(429, "Mon, 01 Jan 99999999999 00:00:00 GMT")


def dead_host_and_throttling(service, number, _size):
    """Refuse one record for good, and let one throttled record pass every half minute."""
    if number == 3:
        return ConnectionRefusedError()
    return number % 10 == 5 and service.age_s < 60 + 3 * number and HTTPError(429)


def postponed_into_an_outage(service, number, _size):
    if service.age_s > 20:
        return ConnectionRefusedError()
    return number % 4 == 3 and 10 < number < 110 and RetryLater(30)


SITUATIONS = {
    "429 above 100 a minute": Situation(lambda s, n, _: s.per_minute(n, 100), count=250),
    "429 above 5 a second": Situation(lambda s, *_: s.lacks_tokens(5) and HTTPError(429)),
    "429 by tokens": Situation(
        lambda s, n, _: s.lacks_tokens(10, 18 if n % 20 == 7 else 1, burst=20) and HTTPError(429)
    ),
    "429 for one tenant": Situation(lambda s, n, _: s.is_down(n, 10) and n % 4 == 0 and s.too_many(n, 10)),
    "random 503": Situation(lambda s, _, size: s.random.random() < 0.3 / size and HTTPError(503)),
    "one shard down": Situation(down(10, lambda n: n % 4 == 0)),
    "DynamoDB throttles one tenant": Situation(down(60, lambda n: n % 10 == 3, dynamodb_throttling)),
    "429 behind urllib3's Retry": Situation(down(60, lambda n: n % 10 == 3, exhausted_retry)),
    "429 with an absurd date": Situation(down(10, lambda n: n % 10 == 3, absurd_date)),
    "two minutes down with until": Situation(down(120, error=RuntimeError)),
    "five minutes down": Situation(down(300), until=None),
    "five minutes down with until": Situation(down(300), Result.RAISES),
    "five minutes down on a quiet topic": Situation(
        down(300, lambda n: n >= OUTAGE_BEGINS_AT), count=OUTAGE_BEGINS_AT + 2, until=None
    ),
    "five minutes down with a cache": Situation(down(300, lambda n: n // 8 % 2), until=None),
    "postponed into an outage": Situation(postponed_into_an_outage, Result.RAISES, queue_workers=4),
    "five minutes of timeouts with until": Situation(down(300, error=TimeoutError), Result.RAISES),
    "dead hosts": bad(lambda n: n % 10 == 3 and n < 90, ConnectionRefusedError),
    "dead hosts with several workers": bad(
        lambda n: n % 10 == 3 and n < 290, ConnectionRefusedError, queue_workers=4, count=320
    ),
    "a dead host and 429": Situation(
        dead_host_and_throttling, Result.WAITS, lambda n: n == 3, ConnectionRefusedError, until=None
    ),
    "rate limit with another exception": Situation(
        lambda s, *_: s.lacks_tokens(9) and RuntimeError("too many requests")
    ),
    "out of memory": Situation(lambda _, __, size: size > 2 and MemoryError()),
    "few bad records": bad(lambda n: n == 50),
    "many bad records": bad(lambda n: n % 10 in (3, 4, 8) and n < 110),
    "malformed JSON at the end": bad(lambda n: n >= 114, malformed_json, sqlite3.OperationalError),
    "GeneratorExit": bad(lambda n: n == 50, GeneratorExit),
    "typo in one branch": bad(lambda n: n // 8 % 3 == 1),
    "typo": Situation(lambda *_: KeyError(), Result.WAITS, until=None),
    "typo with until": Situation(lambda *_: KeyError(), Result.RAISES),
    "hang": Situation(hang_at_50, Result.WAITS),
    "hang with time_limit": Situation(
        hang_at_50, Result.RAISES, lambda n: n == 50, TimeLimitExceeded, settings={"time_limit": 1}
    ),
}
