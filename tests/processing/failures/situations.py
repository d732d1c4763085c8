"""The situations in which user code fails, and what each must lead to. The manual shows this table."""

from __future__ import annotations

import math
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from random import Random

import pytest

from raftlog import RetryLater
from tests.processing.failures.transcript import HTTPError

OUTAGE_BEGINS_AT = 20
"""An outage begins with the first call for a record that has at least this number."""


class Result(Enum):
    """An outcome, in the manual's words."""

    CLEAN = "no dead letters"
    BAD_ONLY = "dead-letters those records"
    AFTER_GRACE = "dead letters after 3 min"
    RAISES = "raises"
    WAITS = "waits"
    HANGS = "waits for ever"
    LOSES_SOME = "may dead-letter good records"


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
        text: the row's first cell in the manual. Rows with the same text share one line there.
        serve: takes the service, a record's number and the size of its batch. It returns the exception to
            raise, "skip" for no output, "hang", or a false value for a success.
        process, queue: the results for ``log.process`` and ``queue.work``.
        affected: says which records may become dead letters.
        at_risk: says which further records may, where the result is that good records can be lost.
        queue_workers: how many programs call ``queue.work``.
    """

    text: str
    serve: Callable
    process: Result = Result.CLEAN
    queue: Result = Result.CLEAN
    affected: Callable = lambda number: False
    at_risk: Callable = lambda number: False
    queue_workers: int = 1
    count: int = 120
    until: str | None = "end"
    settings: dict = field(default_factory=dict)


def down(seconds, is_hit=lambda number: True, error=ConnectionRefusedError):
    return lambda service, number, _: service.is_down(number, seconds) and is_hit(number) and error()


def bad(text, is_bad, error=KeyError, **changes):
    results = {"process": Result.BAD_ONLY, "queue": Result.BAD_ONLY} | changes
    return Situation(text, lambda _, number, __: is_bad(number) and error(), affected=is_bad, **results)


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


REFUSALS = "A service sends 429 or 503, or one shard restarts."
BAD_RECORDS = "Some records are bad, or one branch has a typo."

SITUATIONS = {
    "429 above 100 a minute": Situation(REFUSALS, lambda s, n, _: s.per_minute(n, 100), count=250),
    "429 above 5 a second": Situation(REFUSALS, lambda s, *_: s.lacks_tokens(5) and HTTPError(429)),
    "429 by tokens": Situation(
        REFUSALS, lambda s, n, _: s.lacks_tokens(10, 18 if n % 20 == 7 else 1, burst=20) and HTTPError(429)
    ),
    "429 for one tenant": Situation(
        REFUSALS, lambda s, n, _: s.is_down(n, 10) and n % 4 == 0 and s.too_many(n, 10)
    ),
    "random 503": Situation(REFUSALS, lambda s, _, size: s.random.random() < 0.3 / size and HTTPError(503)),
    "one shard down": Situation(REFUSALS, down(10, lambda n: n % 4 == 0)),
    "DynamoDB throttles one tenant": Situation(
        REFUSALS, down(60, lambda n: n % 10 == 3, dynamodb_throttling)
    ),
    "429 behind urllib3's Retry": Situation(REFUSALS, down(60, lambda n: n % 10 == 3, exhausted_retry)),
    "429 with an absurd date": Situation(REFUSALS, down(10, lambda n: n % 10 == 3, absurd_date)),
    "five minutes down": Situation("A database is down for five minutes.", down(300), until=None),
    "five minutes down with until": Situation(
        "The same, with `until`.", down(300), Result.RAISES, Result.RAISES
    ),
    "five minutes down on a quiet topic": Situation(
        "The same, on a quiet topic.",
        down(300, lambda n: n >= OUTAGE_BEGINS_AT),
        queue=Result.AFTER_GRACE,
        affected=lambda n: n >= OUTAGE_BEGINS_AT,
        count=OUTAGE_BEGINS_AT + 2,
        until=None,
    ),
    "five minutes down with a cache": Situation(
        "The same, with half the calls cached.",
        down(300, lambda n: n // 8 % 2),
        Result.AFTER_GRACE,
        Result.AFTER_GRACE,
        lambda n: n // 8 % 2,
        until=None,
    ),
    "postponed into an outage": Situation(
        "A service is down for postponed records, with `until`.",
        postponed_into_an_outage,
        Result.RAISES,
        Result.RAISES,
        queue_workers=4,
    ),
    "five minutes of timeouts with until": Situation(
        "Calls time out for five minutes, with `until`.",
        down(300, error=TimeoutError),
        Result.RAISES,
        Result.LOSES_SOME,
        lambda n: n > 0,
    ),
    "dead hosts": bad(
        "Some records name dead hosts.",
        lambda n: n % 10 == 3 and n < 90,
        ConnectionRefusedError,
        process=Result.AFTER_GRACE,
        queue=Result.AFTER_GRACE,
    ),
    "dead hosts with several workers": bad(
        "The same, with `until` and several workers.",
        lambda n: n % 10 == 3 and n < 290,
        ConnectionRefusedError,
        process=Result.AFTER_GRACE,
        queue=Result.RAISES,
        queue_workers=4,
        count=320,
    ),
    "a dead host and 429": Situation(
        "One record names a dead host, while others get 429.",
        dead_host_and_throttling,
        Result.LOSES_SOME,
        Result.AFTER_GRACE,
        affected=lambda n: n == 3,
        at_risk=lambda n: n % 10 == 5,
        until=None,
    ),
    "rate limit with another exception": Situation(
        "A rate limit raises an unrecognised exception.",
        lambda s, *_: s.lacks_tokens(9) and RuntimeError("too many requests"),
        Result.LOSES_SOME,
        Result.LOSES_SOME,
        lambda n: True,
    ),
    "out of memory": Situation(
        "Large batches run out of memory.", lambda _, __, size: size > 2 and MemoryError()
    ),
    "few bad records": bad(BAD_RECORDS, lambda n: n == 50),
    "many bad records": bad(BAD_RECORDS, lambda n: n % 10 in (3, 4, 8) and n < 110),
    "malformed JSON at the end": bad(BAD_RECORDS, lambda n: n >= 114, malformed_json),
    "GeneratorExit": bad(BAD_RECORDS, lambda n: n == 50, GeneratorExit),
    "typo in one branch": bad(BAD_RECORDS, lambda n: n // 8 % 3 == 1),
    "typo behind a filter": Situation(
        BAD_RECORDS,
        lambda _, n, __: "skip" if n // 4 % 5 == 0 else KeyError("amuont"),
        Result.BAD_ONLY,
        Result.BAD_ONLY,
        lambda n: n // 4 % 5 != 0,
        count=124,
    ),
    "typo": Situation(
        "The function has never worked.", lambda *_: KeyError(), Result.WAITS, Result.WAITS, until=None
    ),
    "typo with until": Situation(
        "The same code, with `until`.",
        lambda *_: KeyError(),
        Result.RAISES,
        Result.RAISES,
    ),
    "hang": Situation("A call hangs.", hang_at_50, Result.HANGS, Result.HANGS),
    "hang with time_limit": Situation(
        "A call exceeds `time_limit`.",
        hang_at_50,
        Result.BAD_ONLY,
        Result.BAD_ONLY,
        lambda n: n == 50,
        settings={"time_limit": 1},
    ),
}


def manual_table():
    """Return the table for the manual."""
    rows = {each.text: (each.process, each.queue) for each in SITUATIONS.values()}
    assert all(rows[each.text] == (each.process, each.queue) for each in SITUATIONS.values())
    lines = [f"| {text} | {process.value} | {queue.value} |" for text, (process, queue) in rows.items()]
    return "\n".join(["| what happens | `log.process` | `queue.work` |", "| --- | --- | --- |", *lines])
