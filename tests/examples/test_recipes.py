"""The recipes that need no other service print the right results. Other tests run the rest."""

import runpy

import pytest

import raftlog
from raftlog.testing import LocalCluster
from tools import manual

OUTPUTS = {
    "copy_topic": "2 records copied\n",
    "image_field": "{'bytes': 4}\n",
    "last_records": "[3, 4, 5, 6, 7]\n",
    "numpy_array": "float32 (2, 3)\n",
    "own_join": "[b'Ada /home']\n",
    "tracing": "one trace: True\n",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OUTPUTS)
def test_the_recipe_prints_its_result(name, monkeypatch, capsys):
    with LocalCluster() as cluster:
        monkeypatch.setattr(raftlog, "start", lambda: cluster.log)
        runpy.run_path(str(manual.RECIPES / f"{name}.py"), run_name="__main__")
    assert capsys.readouterr().out == OUTPUTS[name]
