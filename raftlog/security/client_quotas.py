"""Finds the quota that applies to a client, and computes how long the client must be throttled.

Precedence is as in Kafka. A quota for the user and the client id together comes first, then one for the user,
then one for the client id. At each level, a named quota comes before the default. Each limit is taken from
the first quota that sets it. Clients share a bucket if they have the same user, client id, or both, depending
on what the quota is for.

A bucket stores the time at which all usage so far is paid off at the quota's rate. Usage that one pause does
not cover therefore carries over to the next request.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from raftlog.security.quotas import QuotaKey
from raftlog.security.users import Client

PRODUCED: Final = "producer_byte_rate"
FETCHED: Final = "consumer_byte_rate"
LOOP_TIME: Final = "request_percentage"
BURST_S: Final = 10.0
"""An idle client may use this many seconds of its quota in one burst. This matches Kafka, which measures the
rate over the last ten seconds.
"""
PAUSE_MAX_S: Final = 2.0
"""The longest throttling pause for a group member's connection. It is short because the pause also delays the
member's heartbeats.
"""
DATA_PAUSE_MAX_S: Final = BURST_S
"""The longest throttling pause for a connection that only produces and fetches, as in Kafka. Long pauses are
needed when a client with a small quota sends large batches.
"""
_FETCH_ALLOWANCE_MIN_S: Final = 1.0
"""A fetch response may always contain as many bytes as the client's quota allows in this many seconds, even
if the quota is used up.
"""
_CACHE_SIZE_MIN: Final = 1000


class _Bucket:
    """Tracks the usage of the clients that share one limit.

    Args:
        rate: the limit, per second.
    """

    __slots__ = ("paid_off_at", "rate")

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.paid_off_at = 0.0
        """The time at which the quota's rate will have covered all usage so far. While this is in the future,
        the clients have used more than their rate allows.
        """

    def free_s(self, now: float) -> float:
        """Return how many seconds' worth of the quota can be used without a pause."""
        return min(now - self.paid_off_at, BURST_S)

    def use(self, amount: float, now: float, pause_max_s: float) -> float:
        """Charge ``amount`` to the bucket, and return how many seconds the client must pause."""
        self.paid_off_at = max(self.paid_off_at, now - BURST_S) + amount / self.rate
        return min(max(self.paid_off_at - now, 0.0), pause_max_s)


class ClientQuotas:
    """Enforces the quotas of all clients on one broker.

    Args:
        clock: a precise monotonic clock, in seconds.

    Attributes:
        is_set: whether any quota is configured. If not, callers can skip all other calls.
        throttled_s: the total time for which connections have been paused.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock: Final = clock
        self.is_set = False
        self.throttled_s = 0.0
        self._quotas: Mapping[QuotaKey, Mapping[str, float]] = {}
        self._buckets: dict[tuple[str, QuotaKey], _Bucket] = {}
        self._bucket_by_client: dict[tuple[str, str, str], _Bucket | None] = {}
        """Caches the bucket for each (limit, principal, client id). The value is None if no such limit
        applies.
        """
        self._cache_size_max = _CACHE_SIZE_MIN

    def change(self, quotas: Mapping[QuotaKey, Mapping[str, float]]) -> None:
        """Replace the configured quotas. If they differ from the current ones, all usage is reset."""
        if quotas != self._quotas:
            self._quotas = dict(quotas)
            self.is_set = bool(quotas)
            self._buckets.clear()
            self._bucket_by_client.clear()

    def use(
        self, client: Client, client_id: str, limit: str, amount: float, pause_max_s: float = PAUSE_MAX_S
    ) -> float:
        """Charge ``amount`` (bytes, or seconds of event loop time) to one of a client's limits.

        Returns:
            The number of seconds for which the client must pause.
        """
        bucket = self._find_bucket(client, client_id, limit)
        return 0.0 if bucket is None else bucket.use(amount, self.clock(), pause_max_s)

    def fetch_bytes_max(self, client: Client, client_id: str, wanted: int) -> int:
        """Return the maximum size of a fetch response for a client that requests ``wanted`` bytes.

        A client with a fetch quota gets at most the bytes that it can use without being throttled. However,
        it may always get ``_FETCH_ALLOWANCE_MIN_S`` seconds' worth of its quota.
        """
        bucket = self._find_bucket(client, client_id, FETCHED)
        if bucket is None:
            return wanted

        allowance_s = max(bucket.free_s(self.clock()), _FETCH_ALLOWANCE_MIN_S)
        allowance_bytes = max(int(bucket.rate * allowance_s), 1)
        return min(wanted, allowance_bytes)

    def _find_bucket(self, client: Client, client_id: str, limit: str) -> _Bucket | None:
        """Return the bucket that tracks a client's usage of one limit, or None if no quota sets that limit
        for it.

        The first matching quota, in Kafka's order of precedence, gives the rate. The result is cached, even
        if it is None.
        """
        key = limit, client.principal, client_id
        try:
            return self._bucket_by_client[key]
        except KeyError:
            pass

        if len(self._bucket_by_client) >= self._cache_size_max:
            self._forget_idle()
        bucket = self._bucket_by_client[key] = self._bucket_of_first_match(client, client_id, limit)
        return bucket

    def _bucket_of_first_match(self, client: Client, client_id: str, limit: str) -> _Bucket | None:
        """Return the bucket for the first quota that matches the client and sets the limit, creating it if
        needed.
        """
        _, _, user = client.principal.partition(":")
        for quota in _precedence(user, client_id, is_user=not client.is_trusted):
            rate = self._quotas.get(quota, {}).get(limit)
            if rate is None:
                continue

            if limit == LOOP_TIME:
                rate /= 100  # Convert a percentage to seconds per second.
            # A bucket is keyed by the client's own names, so a default quota gives each name its own
            # bucket.
            quota_user, quota_client_id = quota
            bucket_user = None if quota_user is None else user
            bucket_client_id = None if quota_client_id is None else client_id
            return self._buckets.setdefault((limit, (bucket_user, bucket_client_id)), _Bucket(rate))
        return None

    def _forget_idle(self) -> None:
        """Drop the rate-limit buckets that have refilled completely, because their clients are idle or
        gone.
        """
        idle_since = self.clock() - BURST_S
        self._buckets = {
            key: bucket for key, bucket in self._buckets.items() if bucket.paid_off_at > idle_since
        }
        self._bucket_by_client.clear()
        self._cache_size_max = max(2 * len(self._buckets), _CACHE_SIZE_MIN)


def _precedence(user: str, client_id: str, *, is_user: bool) -> Iterator[QuotaKey]:
    """Yield the keys of the quotas that may apply to a client, highest precedence first.

    Args:
        is_user: False for programs that authenticate with the cluster's secret. The default per-user quota
            does not apply to them, because they all have the same name and would have to share a single
            user's allowance.
    """
    user_names = (user, "") if is_user else (user,)
    for name in user_names:
        yield name, client_id
        yield name, ""
        yield name, None
    yield None, client_id
    yield None, ""
