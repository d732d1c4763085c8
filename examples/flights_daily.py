"""Loads 336,776 flights from Ray tasks, enriches each exactly once, and totals the late ones by day."""

import uuid
from collections.abc import Callable

import pandas as pd
import ray

import raftlog
from flights_data import read_flights
from raftlog import agg


@ray.remote
def load(log: raftlog.Log, upload: uuid.UUID, flights: pd.DataFrame) -> None:
    """Send a DataFrame, only once even if Ray retries the task."""
    with log.once(upload) as txn:
        txn.send_batch("flights", flights, keys="origin", timestamp_ms="date")


def enrich(flight: raftlog.Record) -> dict[str, int]:
    """Note whether a flight was late. This first version wrongly counts any delay."""
    return {"late": int((flight.json()["arr_delay"] or 0) > 0)}


def corrected(flight: raftlog.Record) -> dict[str, int]:
    """Note whether a flight was late, which means by 15 minutes or more."""
    return {"late": int((flight.json()["arr_delay"] or 0) >= 15)}


def total_by_day(log: raftlog.Log, fn: Callable[..., object]) -> pd.DataFrame:
    """Run the pipeline to its end, and read its totals with Ray Data."""
    log.process(
        source=raftlog.regroup("flights", fn),
        sink="daily",
        group="totals",
        fn=raftlog.windows.tumbling("1d", {"flights": agg.count(), "late": agg.sum("late")}),
        event_time=raftlog.EventTime(lateness="366d"),  # the tasks load the year in any order
        until="drain",
    ).wait()
    return raftlog.read_topic("daily", log=log, schema="json").to_pandas()


log = raftlog.start()
for topic in ("flights", "daily"):
    log.create_topic(topic, partitions=3)

flights = read_flights()
flights["date"] = pd.to_datetime(flights[["year", "month", "day"]], utc=True)
months = flights.groupby("month")[["origin", "date", "carrier", "arr_delay"]]
ray.get([load.remote(log, uuid.uuid4(), month) for _, month in months])

first = total_by_day(log, enrich)
log.rewind_group("totals", "earliest", outputs=["daily"])  # start over
second = total_by_day(log, corrected)
print(f"late flights: {first['late'].sum()} at first, and {second['late'].sum()} after the correction")
