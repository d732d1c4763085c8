"""Runs on the laptop.

``writer.py write FIRST`` writes five numbers a second, and prints each acknowledgement.
``writer.py read TOPIC`` prints a topic's records.
"""

import sys
import threading
import time

import raftlog

SERVERS = ",".join(f"192.0.2.{host}:9090" for host in (10, 11, 12))
RECORDS_MAX = 50_000

with raftlog.connect(servers=SERVERS, user="ann", password="only-for-test-hosts") as log:
    if sys.argv[1] == "write":
        # The timeout outlasts every outage in the tests, so any error is a failure of the test.
        with log.producer(delivery_timeout_ms=900_000) as producer:
            for number in range(int(sys.argv[2]), RECORDS_MAX):
                stored = producer.send("numbers", b"%d" % number, partition=number % 6).result()
                print(time.time(), stored.partition, stored.offset, number, flush=True)
                threading.Event().wait(0.2)  # This only limits the load. No check depends on it.
    else:
        with log.consumer(sys.argv[2]) as consumer:
            for record in consumer.records(until="end"):
                print(record.partition, record.offset, int(record.value))
