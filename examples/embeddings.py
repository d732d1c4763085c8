"""Embeds the paragraphs of Python's language reference into a topic, exactly once, on a pool of actors.

Install the model's libraries first: ``pip install onnxruntime "tokenizers<1" huggingface_hub numpy``.
"""

from pydoc_data.topics import topics

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

import raftlog

MODEL = "Xenova/all-MiniLM-L6-v2"  # the ONNX build of sentence-transformers/all-MiniLM-L6-v2
TEXTS = sorted({text for page in topics.values() for text in page.split("\n\n") if len(text) > 80})


class Embed:
    """Turns each text into a unit vector of 384 float32 values. Each worker loads the model once."""

    def __init__(self, name: str) -> None:
        self.tokenizer = Tokenizer.from_file(hf_hub_download(name, "tokenizer.json"))
        self.tokenizer.enable_padding()
        self.tokenizer.enable_truncation(256)
        self.session = onnxruntime.InferenceSession(hf_hub_download(name, "onnx/model.onnx"))

    def __call__(self, records: list[raftlog.Record]) -> list[bytes]:
        """Return one vector for each record."""
        encoded = self.tokenizer.encode_batch([record.value.decode() for record in records])
        ids, mask = np.array([each.ids for each in encoded]), np.array([e.attention_mask for e in encoded])
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        sums = (self.session.run(None, inputs)[0] * mask[:, :, None]).sum(axis=1)
        return [(row / np.linalg.norm(row)).astype(np.float32).tobytes() for row in sums]


if __name__ == "__main__":
    log = raftlog.start()
    for topic in ("texts", "vectors"):
        log.create_topic(topic, partitions=4, exist_ok=True)
    with log.producer() as producer:
        for number, text in enumerate(TEXTS):
            producer.send("texts", text, key=number)
    # Without until="end", the pool follows the topic as it grows, and scales with its load.
    work = log.process(
        "texts", "vectors", "embed", Embed, (1, 2), "end", fn_constructor_args=[MODEL], batch_size=32
    )
    print(work.wait())
