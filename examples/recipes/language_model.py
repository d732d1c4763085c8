"""Answers the questions in a live topic with a language model in Ray Serve. Install transformers and torch
first.

`Ask` takes a batch and yields one, like the classes of `ray.data.llm`. That library's ready-made "processors"
take a whole Dataset, so apply them to `raftlog.read_topic` instead.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import transformers
from ray import serve

import raftlog


class Model:
    def __init__(self) -> None:
        self.generate = transformers.pipeline("text-generation", "HuggingFaceTB/SmolLM2-135M-Instruct")

    def __call__(self, question: str) -> Any:
        chats = self.generate([{"role": "user", "content": question}], max_new_tokens=20, do_sample=False)
        return chats[0]["generated_text"][-1]["content"]


class Ask:
    def __init__(self) -> None:
        self.model = serve.get_app_handle("model")

    async def __call__(self, batch: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        answers: list[Any] = [self.model.remote(question) for question in batch["question"]]
        yield batch | {"answer": await asyncio.gather(*answers)}


def start_answering(log: raftlog.Log) -> raftlog.Processing:
    serve.run(serve.deployment(Model).bind(), name="model", route_prefix=None)
    for topic in ("questions", "answers"):
        log.create_topic(topic, exist_ok=True)
    return log.process("questions", "answers", "ask", Ask, schema="json", batch_format="numpy", batch_size=8)


if __name__ == "__main__":
    start_answering(raftlog.start()).wait()
