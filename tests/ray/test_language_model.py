"""The manual's recipe answers the questions in a live topic with a real language model in Ray Serve."""

from __future__ import annotations

import pytest
from waiting import until

import raftlog
from tools import manual

CAPITALS = {"France": "Paris", "Italy": "Rome", "Japan": "Tokyo"}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # The model's libraries warn of their own deprecations.
def test_each_question_gets_its_own_answer(log: raftlog.Log) -> None:
    for library in ("torch", "transformers"):
        pytest.importorskip(library)
    from ray import serve

    serve.start(proxy_location="Disabled")
    try:
        with manual.recipe("language_model")["start_answering"](log) as answering, log.producer() as producer:
            for country in CAPITALS:
                producer.send("questions", {"question": f"What is the capital of {country}?"}, key=country)
            until("all questions are answered", lambda: answering.stats.records_out == len(CAPITALS))
    finally:
        serve.shutdown()
    with log.consumer("answers") as consumer:
        rows = {record.key.decode(): record.json() for record in consumer.records(until="end")}
    for country, capital in CAPITALS.items():
        assert rows[country].keys() == {"question", "answer"}
        assert capital in rows[country]["answer"]
