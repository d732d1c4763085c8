"""Tests a worker pool whose model calls an HTTP service that is first down, then rate-limited, and then
hangs.
"""

import hashlib
import os
import signal
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import ray
from waiting import until

from raftlog.actors.options import NAMESPACE, broker_name

pytestmark = pytest.mark.slow

OUTAGE_S = 20
RATE_LIMITED_S = 10
BAD_EVERY = 50


def make_loader():
    """Return a function that loads the model. It is local, so that it is pickled by value."""
    return lambda: lambda text: hashlib.sha256(text).digest()


def make_class(load, port):
    class Embed:
        def __init__(self):
            self.model = load()

        def __call__(self, record):
            if record.value.startswith(b"bad"):
                raise ValueError("a bad record")
            url = f"http://127.0.0.1:{port}/{record.key.decode()}"
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
                response.read()
            return self.model(record.value)

    return Embed


class Service(ThreadingHTTPServer):
    """A fake HTTP service whose behaviour depends on ``mode``."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.mode = "up"
        self.next_allowed_at = 0.0
        self.is_hanging, self.is_over = threading.Event(), threading.Event()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        service, status = self.server, 200
        if service.mode == "down":
            return  # the connection closes without a response
        if service.mode == "hangs":
            service.mode = "up"
            service.is_hanging.set()
            service.is_over.wait()
            return
        if service.mode == "limited" and time.monotonic() < service.next_allowed_at:
            status = 429
        else:
            service.next_allowed_at = time.monotonic() + 0.1
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


def test_every_good_record_has_one_result(log, cluster_name):
    for name in ("texts", "vectors"):
        log.create_topic(name, partitions=4)
    service, texts = Service(), {}
    threading.Thread(target=service.serve_forever, daemon=True).start()
    model = make_class(make_loader(), service.server_address[1])

    def feed(seconds):
        """Send ten records a second for this long."""
        for _ in range(10 * seconds):
            number = len(texts)
            is_bad = number % BAD_EVERY == BAD_EVERY - 1
            key, text = b"%d" % number, b"bad" if is_bad else b"Sentence number %d about logs." % number
            texts[key] = text
            producer.send("texts", text, key)
            service.is_over.wait(0.1)

    def kill_a_worker():
        until("both workers have joined", lambda: len(log.describe_group("embed").members) == 2)
        member = log.describe_group("embed").members[0]
        os.kill(int(member.client_id.split(":")[1]), signal.SIGKILL)

    def read(topic):
        with log.consumer(topic) as consumer:
            return sorted((each.key, each.value) for each in consumer.records(until="end"))

    try:
        settings = {"workers": 2, "threads": 8, "time_limit": "15s", "dead_letter_on": ValueError}
        with log.producer() as producer, log.process("texts", "vectors", "embed", model, **settings) as work:
            until("the workers run", lambda: work.stats.workers == 2)
            feed(3)
            service.mode = "down"
            feed(OUTAGE_S // 2)
            kill_a_worker()
            ray.kill(ray.get_actor(broker_name(cluster_name, 1), namespace=NAMESPACE))
            feed(OUTAGE_S // 2)
            service.mode = "limited"
            feed(RATE_LIMITED_S)
            kill_a_worker()
            service.mode = "hangs"
            feed(5)
            producer.flush()
            assert service.is_hanging.is_set()
            until("the workers catch up", lambda: work.done() or log.describe_group("embed").lag == 0)
    finally:
        service.is_over.set()
        service.shutdown()
        service.server_close()
    embed = make_loader()()
    assert read("texts.dead") == sorted(each for each in texts.items() if each[1] == b"bad")
    assert read("vectors") == sorted((key, embed(text)) for key, text in texts.items() if text != b"bad")
