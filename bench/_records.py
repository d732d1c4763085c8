"""Generates the JSON records that the benchmarks send. Every run gets the same records."""

import json
from datetime import UTC, datetime
from random import Random
from typing import Final, NamedTuple

KEYS: Final = 5_000
_CITIES: Final = ("Berlin", "Lagos", "Osaka", "São Paulo", "Toronto", "Mumbai", "Lyon", "Melbourne")
_STATUSES: Final = ("created", "paid", "packed", "shipped", "returned")
_FIRST_TIMESTAMP: Final = 1_767_225_600


class Records(NamedTuple):
    """Encoded keys and values, in two lists of the same length."""

    keys: list[bytes]
    values: list[bytes]

    @property
    def value_bytes(self) -> int:
        """The total size of the values."""
        return sum(map(len, self.values))


def orders(count: int) -> Records:
    """Return orders of about 200 bytes, keyed by customer. Random ids keep them from compressing too well."""
    rng, records = Random(1), Records([], [])
    for number in range(count):
        customer = f"customer-{rng.randrange(KEYS)}"
        order = {
            "id": rng.randbytes(12).hex(),
            "customer": customer,
            "at": datetime.fromtimestamp(_FIRST_TIMESTAMP + number * 0.037, UTC).isoformat(
                "T", "milliseconds"
            ),
            "status": rng.choice(_STATUSES),
            "amount": rng.randrange(100, 50_000) / 100,
            "currency": "EUR",
            "city": rng.choice(_CITIES),
            "items": [{"sku": rng.randrange(100_000), "count": rng.randint(1, 4)}],
        }
        records.keys.append(customer.encode())
        records.values.append(json.dumps(order, separators=(",", ":")).encode())
    return records


def events(count: int) -> Records:
    """Return numbered events of about 100 bytes, keyed by user."""
    rng, records = Random(1), Records([], [])
    for number in range(count):
        user = rng.randrange(KEYS)
        records.keys.append(b"user-%d" % user)
        records.values.append(
            b'{"number":%d,"user":"user-%d","action":"view","page":"/items/%d","session":"%016x"}'
            % (number, user, rng.randrange(100_000), rng.getrandbits(64))
        )
    return records
