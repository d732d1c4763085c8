"""Sends numbered records until its stdin is closed, and prints the outcome of each: ``acknowledged NAME-N``
or ``failed NAME-N``.

    python netns_writer.py NAME CLUSTER_ID SECRET HOST:PORT…
"""

import contextlib
import sys
import threading

from raftlog import Log
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.errors import RaftlogError

TOPIC = "t"


def main(name: str, cluster_id: str, secret: str, addresses: list[str]) -> None:
    over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), over.set()), daemon=True).start()
    places = [each.rsplit(":", 1) for each in addresses]
    bootstrap = Bootstrap(
        "netns", cluster_id, bytes.fromhex(secret), tuple((host, int(port)) for host, port in places)
    )
    number = 0
    with Log(bootstrap) as log:
        producer = log.producer(linger_ms=0, delivery_timeout_ms=2000)
        while not over.is_set():
            value = f"{name}-{number}"
            number += 1
            try:
                producer.send(TOPIC, value.encode()).result(10)
            except RaftlogError:
                print("failed", value, flush=True)
            else:
                print("acknowledged", value, flush=True)
        with contextlib.suppress(RaftlogError):  # Failed sends have already been printed.
            producer.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], sys.argv[4:])
