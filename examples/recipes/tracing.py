"""Carries OpenTelemetry's context through a pipeline, in the records' headers.

Headers reach consumers, tasks, dead letters and late records, and pass through `regroup`. The outputs of
`log.process` get them only with `inherit_metadata=True`. Those of windows and timers, and the results of
tasks, have none. With several workers, create the tracer in the constructor of a class.
"""

from opentelemetry import propagate, trace
from opentelemetry.context import Context
from opentelemetry.sdk.trace import TracerProvider

import raftlog

tracer = TracerProvider().get_tracer("shop")  # Add your exporter to the provider.


def trace_headers() -> dict[str, str]:
    headers: dict[str, str] = {}
    propagate.inject(headers)
    return headers


def context_of(record: raftlog.Record) -> Context:
    headers = {name: value.decode(errors="replace") for name, value in record.headers if value}
    return propagate.extract(headers)


def handle(record: raftlog.Record) -> raftlog.Output:
    with tracer.start_as_current_span("handle", context_of(record)):
        return raftlog.Output(record.value, record.key, headers=trace_headers())


log = raftlog.start()
for topic in ("traced-orders", "traced-results"):
    log.create_topic(topic, exist_ok=True)
with tracer.start_as_current_span("order") as order, log.producer() as producer:
    producer.send("traced-orders", {"shop": "north"}, headers=trace_headers())

by_shop = raftlog.regroup("traced-orders", key="shop")
log.process(by_shop, "traced-results", "traced", handle, until="end").wait()
with log.consumer("traced-results") as consumer:
    last = trace.get_current_span(context_of(next(iter(consumer))))
print("one trace:", last.get_span_context().trace_id == order.get_span_context().trace_id)
