"""The programs in examples/short print the right results, and the examples' README lists every program."""

import runpy

import pytest
from ray_nodes import ray_of_all

import raftlog
from raftlog.testing import LocalCluster
from tools import manual

EXAMPLES = manual.ROOT / "examples"
OUTPUTS = {
    "ray_actors.py": "read 300 records\n",
    "running_totals.py": "[(b'ann', b'15'), (b'bob', b'7')]\n",
    "task_queue.py": "[b'NORTH', b'EAST', b'SOUTH', b'WEST']\n",
    "transform.py": "fahrenheit [b'32.0', b'212.0']\ncelsius.dead [b'warm']\n",
}


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")  # Ray warns about its own unclosed files
def test_the_short_programs_print_their_results(monkeypatch, capsys):
    printed = {}
    with ray_of_all(), LocalCluster() as cluster:
        monkeypatch.setattr(raftlog, "start", lambda: cluster.log)
        for program in (EXAMPLES / "short").glob("*.py"):
            runpy.run_path(str(program), run_name="__main__")
            printed[program.name] = capsys.readouterr().out
    assert printed == OUTPUTS


def test_the_readme_names_every_program():
    text = manual.read(EXAMPLES / "README.md")
    assert [each.name for each in EXAMPLES.rglob("*.py") if each.name not in text] == []
