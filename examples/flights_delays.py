"""Computes the hourly departure delays of New York's airports in February 2013, and plots them."""

from datetime import UTC, datetime

import matplotlib.pyplot as plt

import raftlog
from flights_data import read_flights, to_records


def add(totals: list[int], record: raftlog.Record) -> list[int]:
    """Add a flight to the number of flights and the minutes of delay in its window."""
    count, minutes = totals
    return [count + 1, minutes + int(record.value)]


log = raftlog.start()
for topic in ("departures", "hourly-delays"):
    log.create_topic(topic, partitions=3)

flights = read_flights().query("month == 2").dropna(subset="dep_delay")
times = [sent.timestamp_ms for sent in to_records(flights)]
with log.producer() as producer:
    for timestamp_ms, airport, delay in zip(times, flights["origin"], flights["dep_delay"], strict=True):
        producer.send("departures", b"%d" % delay, key=airport, timestamp_ms=timestamp_ms)

hourly = raftlog.windows.tumbling("1h", add, initial=[0, 0])
event_time = raftlog.EventTime(lateness="10m")
work = log.process("departures", "hourly-delays", "delays", hourly, until="drain", event_time=event_time)
print(work.wait())

with log.consumer("hourly-delays") as consumer:
    windows = [(record.key, record.json()) for record in consumer.records(until="end")]

_, axes = plt.subplots(figsize=(12, 4), layout="constrained")
for name in ("EWR", "JFK", "LGA"):
    rows = [window for key, window in windows if key == name.encode()]
    hours = [datetime.fromtimestamp(row["start"] / 1000, UTC) for row in rows]
    mean_delays = [minutes / count for count, minutes in (row["value"] for row in rows)]
    axes.plot(hours, mean_delays, ".", label=name)  # type: ignore[arg-type]
axes.set(title="Mean departure delay in each hour", ylabel="minutes")
axes.legend()
plt.savefig("delays.png")
print(f"plotted {len(windows)} windows in delays.png")
