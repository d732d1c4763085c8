"""The manual's Ray Serve endpoint looks up the state of a running pipeline."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from waiting import until

import raftlog
from tools import manual


@pytest.mark.slow
def test_the_endpoint_follows_the_pipeline(log: raftlog.Log, monkeypatch) -> None:
    from ray import serve

    monkeypatch.setattr(raftlog, "connect", lambda: log)

    def count(record, state):
        state.value = (state.value or 0) + 1

    def log_in(user: bytes) -> None:
        with log.producer() as producer:
            producer.send("logins", b"", key=user)

    def logins_of(user: str) -> int:
        return serve.get_app_handle("default").remote(SimpleNamespace(query_params={"user": user})).result()

    log.create_topic("logins", partitions=4)
    log_in(b"ada")
    with log.process("logins", None, "count-logins", count, state=raftlog.State()) as processing:
        until("the first login is committed", lambda: processing.stats.records_in == 1)
        serve.start(proxy_location="Disabled")
        try:
            manual.recipe("state_endpoint")
            assert (logins_of("ada"), logins_of("bob")) == (1, 0)
            log_in(b"bob")
            until("the endpoint sees the new login", lambda: logins_of("bob") == 1)
        finally:
            serve.shutdown()
