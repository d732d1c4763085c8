"""A week of JSON orders with the irregularities of a real feed, and the values that DuckDB reads from it.

- At night, ``paid`` and ``address`` are null and ``items`` is empty. The week begins with a night.
- From day 2, ``city`` appears. Occasionally ``count`` is "n/a", or a record's JSON is truncated.
- From day 3, ``value`` has fractions, and ``address`` has a ``zip``.
- From day 4, ``coupon`` is missing.
- From day 5, ``sku`` is sometimes a number.
- Throughout, orders are updated and deleted, and some records are duplicated or have a ``timestamp`` that is
  hours old.
"""

import json
from datetime import UTC, datetime, timedelta
from random import Random

import duckdb
import pyarrow as pa

MONDAY = datetime(2026, 1, 5, tzinfo=UTC)
FIELDS = {
    "id": "BIGINT",
    "timestamp": "VARCHAR",
    "value": "DOUBLE",
    "count": "VARCHAR",
    "sku": "VARCHAR",
    "paid": "BOOLEAN",
    "coupon": "VARCHAR",
    "city": "VARCHAR",
    "address": {"street": "VARCHAR", "zip": "BIGINT"},
    "items": [{"sku": "VARCHAR", "price": "DOUBLE"}],
}


def week(per_hour=6, seed=0):
    """Return the (key, value) pairs of the records, as one list for each of the week's 168 hours."""
    random, hours = Random(seed), []
    for hour in range(7 * 24):
        records = []
        for number in range(per_hour):
            order = random.randrange(hour * per_hour + number + 1)
            value = json.dumps(_order(random, order, hour), ensure_ascii=False).encode()
            luck = random.random()
            if luck < 0.05:
                value = None
            elif luck < 0.07 and hour >= 24:
                value = value[:-3]
            records += [(b"%d" % order, value)] * (2 if luck > 0.95 else 1)
        hours.append(records)
    return hours


def _order(random, order, hour):
    day, is_night = hour // 24 + 1, hour % 24 < 6
    late = random.randrange(30) if random.random() < 0.1 else 0
    address = {"street": f"Straße {order}"} | ({"zip": 50000 + order} if day >= 3 else {})
    items = [{"sku": f"A{each}", "price": each + 0.25} for each in range(random.randrange(3))]
    made = {
        "id": 20260105000000000 + order,
        "timestamp": (MONDAY + timedelta(hours=hour - late)).isoformat(),
        "value": random.randrange(400) / 4 if day >= 3 else random.randrange(100),
        "count": "n/a" if day >= 2 and random.random() < 0.02 else random.randrange(9),
        "sku": order if day >= 5 and random.random() < 0.3 else f"A{order}",
        "paid": None if is_night else random.random() < 0.8,
        "address": None if is_night else address,
        "items": [] if is_night else items,
    }
    if day < 4:
        made["coupon"] = random.choice([None, "WINTER"])
    if day >= 2:
        made["city"] = random.choice(["Bonn", "Köln", 'a "village"'])
    return made


def expected(records):
    """Return each record's FIELDS as DuckDB reads them, plus the flags ``is_unfit`` and ``is_tombstone``."""
    values = pa.array([value for _, value in records], pa.binary()).cast(pa.string())
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as connection:
        connection.register("raw", pa.table({"number": range(len(values)), "text": values}))
        rows = connection.execute(
            f"""
            WITH parsed AS (SELECT *, CASE WHEN json_valid(text) THEN text END AS whole FROM raw),
            judged AS (
                SELECT *, text IS NOT NULL AND whole IS NULL AS unfit
                FROM parsed
            )
            SELECT json_transform(CASE WHEN NOT unfit THEN whole END, '{json.dumps(FIELDS)}'),
                unfit, text IS NULL
            FROM judged ORDER BY number
            """
        ).fetchall()
    return [
        (fields or dict.fromkeys(FIELDS)) | {"is_unfit": unfit, "is_tombstone": deleted}
        for fields, unfit, deleted in rows
    ]


def as_expected(row):
    """Convert a row that raftlog has read to the form that :func:`expected` returns.

    Sibling columns such as ``value__double`` are merged into their fields, and missing columns become null.
    """
    made = {name: row.get(name) for name in FIELDS}
    made["value"] = row.get("value__double") if made["value"] is None else made["value"]
    made["count"] = row.get("count__text") if made["count"] is None else str(made["count"])
    if made["address"] is not None:
        made["address"] = {name: made["address"].get(name) for name in FIELDS["address"]}
    return made | {"is_unfit": row["_error"] is not None, "is_tombstone": row["_tombstone"]}
