"""If an extra is not installed, its functions raise an error that names everything to install."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftlog.util.extras import importing

PROGRAM = """
import sys
sys.modules.update(dict.fromkeys(["pandas", "pyarrow", "numpy", "deltalake", "pyiceberg", "ray.data"]))
import raftlog
for call in {calls}:
    try:
        eval("raftlog." + call)
    except raftlog.errors.ConfigError as error:
        print(str(error).rpartition(" ")[2])
"""


@pytest.mark.slow
def test_each_function_names_its_extras():
    calls = ["read_topic('t')", "stream('t', group='g')", "offsets_of(None)", "write_topic(None, 't')"]
    calls += [f"write_{each}(None, 't')" for each in ("parquet", "delta", "iceberg")]
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(calls=calls)], capture_output=True, text=True, check=False
    )
    assert done.stdout.split() == ["'raftlog[data]'"] * 5 + ["'raftlog[data,tables]'"] * 2, done.stderr


def test_import_error_in_raftlog_itself_is_not_blamed_on_an_extra():
    with pytest.raises(ModuleNotFoundError), importing("stream", "data"):
        __import__("raftlog.nothing")
