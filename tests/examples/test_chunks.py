"""The example's chunker and real model give the same rows in ``log.process`` and in Ray Data."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "chunks.py"


@pytest.fixture(scope="module")
def model_cache() -> str:
    """Download the model, before the test is cut off from the network."""
    for library in ("onnxruntime", "tokenizers"):
        pytest.importorskip(library)
    hub = pytest.importorskip("huggingface_hub")
    import embeddings

    for name in ("tokenizer.json", "onnx/model.onnx"):
        hub.hf_hub_download(embeddings.MODEL, name)
    return hub.constants.HF_HUB_CACHE


@pytest.mark.ray
@pytest.mark.slow
def test_both_give_the_same_rows_although_a_worker_is_killed(model_cache: str) -> None:
    environment = os.environ | {"HF_HUB_CACHE": model_cache, "HF_HUB_OFFLINE": "1"}
    run = subprocess.run([sys.executable, EXAMPLE], env=environment, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    killed = re.search(r"killed the worker after (\d+) chunks", run.stdout)
    compared = re.search(r"(\d+) live rows and \1 rows from Ray Data are the same", run.stdout)
    assert killed, run.stdout
    assert compared, run.stdout
    assert 0 < int(killed[1]) < int(compared[1])
