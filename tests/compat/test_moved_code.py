"""Moving a module breaks neither the programs of earlier releases, nor their pickles, nor their actors.

If a test here fails after a move, see ``raftlog/compat/former_paths.py``.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from earlier_code import ROOT, code_of, run_with
from travellers import content, operators, outputs_of, travellers

import raftlog
from raftlog.actors.broker import BrokerActor
from raftlog.actors.deployment_supervisor import SupervisorActor
from raftlog.actors.metadata import MetadataActor
from tools.release.earlier import RELEASES

BEFORE_1_2 = ("0.1.0", "1.0.0", "1.1.0")
"""Some internal modules of these releases were renamed without an alias before release 1.2."""
RELEASE_1_5 = "93b51c65"

PICKLE_CLASSES = """
import importlib, inspect, pickle, pkgutil, sys
from raftlog import aio, joins, windows
from raftlog.compat.growing_struct import GrowingStruct

public = [getattr(each, name) for each in (raftlog, aio, joins, windows) for name in each.__all__]
found = [each for each in public if inspect.isclass(each)]
for module in pkgutil.walk_packages(raftlog.__path__, "raftlog."):
    if module.name.split(".")[1] in ("api", "client", "deployment", "processing", "queues", "restoring"):
        for name, each in vars(importlib.import_module(module.name)).items():
            if inspect.isclass(each) and each.__module__.startswith("raftlog.") and not name.startswith("_"):
                bases = BaseException, GrowingStruct, windows.Window, joins.Join
                if issubclass(each, bases) or "__reduce__" in vars(each):
                    found.append(each)
pickle.dump({f"{each.__module__}.{each.__name__}": pickle.dumps(each) for each in found}, sys.stdout.buffer)
"""
"""Pickles every class that can reach another process. A public class travels even without an instance,
because Ray pickles a function together with its annotations.
"""


@pytest.fixture(scope="module")
def last_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return code_of(RELEASE_1_5, tmp_path_factory.mktemp("last"))


def modules_in(code: Path) -> set[str]:
    paths = (path.relative_to(code).with_suffix("") for path in (code / "raftlog").rglob("*.py"))
    return {".".join(path.parts).removesuffix(".__init__") for path in paths}


def names_defined_in(path: Path) -> list[str]:
    """Return the public classes and functions that a file defines."""
    kinds = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
    names = (each.name for each in ast.parse(path.read_text()).body if isinstance(each, kinds))
    return [name for name in names if not name.startswith("_")]


@pytest.mark.quick_cases("1.2.0")
@pytest.mark.parametrize("version", RELEASES)
def test_top_level_modules_of_each_release_still_import(version: str, tmp_path: Path) -> None:
    released = modules_in(code_of(RELEASES[version], tmp_path / "release"))
    if version in BEFORE_1_2:
        released &= modules_in(code_of(RELEASES["1.2.0"], tmp_path / "1.2"))
    assert len(released) > 100
    for path in sorted(released - modules_in(ROOT)):
        if path.count(".") == 1:
            importlib.import_module(path)


def test_the_aliases_of_the_last_release_are_kept(last_release: Path) -> None:
    program = "from raftlog.compat.former_paths import MOVED; print(*MOVED)"
    aliases = run_with(last_release, program).decode().split()
    assert len(aliases) > 100
    for path in aliases:
        importlib.import_module(path)


@pytest.mark.slow
@pytest.mark.parametrize("version", RELEASES)
def test_the_imports_of_each_releases_examples_still_work(version: str, tmp_path: Path) -> None:
    """Users copy the examples, which import some modules that the manual does not promise."""
    examples = code_of(RELEASES[version], tmp_path, "examples") / "examples"
    imports = {
        ast.unparse(node)
        for path in examples.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("raftlog.")
    }
    assert imports
    for statement in sorted(imports):
        exec(statement, {})


@pytest.mark.slow
def test_an_earlier_release_cannot_import_from_the_working_tree(tmp_path: Path) -> None:
    program = "from importlib.util import find_spec; print(find_spec('raftlog.regrouping'))"
    assert run_with(code_of(RELEASES["1.2.0"], tmp_path), program).strip() == b"None"


@pytest.mark.slow
def test_launch_keeps_the_functions_of_earlier_releases(last_release: Path, tmp_path: Path) -> None:
    launch = importlib.import_module("raftlog.actors.launch")
    releases = code_of(RELEASES["1.2.0"], tmp_path), last_release
    names = [name for each in releases for name in names_defined_in(each / "raftlog/actors/launch.py")]
    assert "broker_actor" in names
    assert [name for name in names if not hasattr(launch, name)] == []


@pytest.mark.parametrize(
    "path", ["actors/broker_processes", "broker/queues/deliveries", "client/admin/health"]
)
def test_a_module_that_was_split_keeps_its_released_names(path: str, last_release: Path) -> None:
    module = importlib.import_module("raftlog." + path.replace("/", "."))
    released = last_release / "raftlog" / path
    names = names_defined_in(released / "__init__.py" if released.is_dir() else released.with_suffix(".py"))
    assert [name for name in names if not hasattr(module, name)] == []


@pytest.mark.slow
def test_classes_travel_to_and_from_the_last_release(last_release: Path) -> None:
    program = """
import pickle, sys
for name, (released, returned) in pickle.load(sys.stdin.buffer).items():
    try:
        assert pickle.loads(returned) is pickle.loads(released)
    except (AssertionError, AttributeError, ImportError) as error:
        print(name, repr(error))
"""
    released = pickle.loads(run_with(last_release, PICKLE_CLASSES))
    assert len(released) > 100
    pairs = {name: (data, pickle.dumps(pickle.loads(data))) for name, data in released.items()}
    assert run_with(last_release, program, pickle.dumps(pairs)).decode().splitlines() == []


@pytest.mark.slow
def test_objects_travel_to_and_from_the_last_release(last_release: Path) -> None:
    program = """
import pickle, sys
from travellers import content, operators, outputs_of, travellers

objects, received_operators = pickle.load(sys.stdin.buffer)
for name, each in travellers().items():
    assert content(objects[name]) == content(each), name
outputs = {name: outputs_of(each) for name, each in received_operators.items()}
pickle.dump((travellers(), operators(), outputs), sys.stdout.buffer)
"""
    own = travellers()
    objects, received_operators, outputs = pickle.loads(
        run_with(last_release, program, pickle.dumps((own, operators())))
    )
    for name, each in own.items():
        assert content(objects[name]) == content(each), name
    for name, each in operators().items():
        assert outputs_of(received_operators[name]) == outputs[name] == outputs_of(each) != [], name


def test_top_level_functions_are_pickled_as_in_the_last_release(last_release: Path) -> None:
    program = """
import inspect, pickle, sys
names = [name for name, each in vars(raftlog).items() if name in raftlog.__all__ and inspect.isfunction(each)]
names += [name for name in raftlog._MODULE_BY_NAME if name.islower()]
pickle.dump({name: pickle.dumps(getattr(raftlog, name)) for name in names}, sys.stdout.buffer)
"""
    released = pickle.loads(run_with(last_release, program))
    assert {"start", "deploy", "read_topic", "write_delta"} <= released.keys()
    assert {name: pickle.dumps(getattr(raftlog, name)) for name in released} == released


def test_modules_with_classes_under_a_former_path_register_that_path() -> None:
    """Otherwise Ray would not find the path in ``sys.modules``, and would pickle the classes by value."""
    sources = {path: path.read_text() for path in (ROOT / "raftlog").rglob("*.py")}
    marked = {path: text for path, text in sources.items() if "\n@pickled_under_original_path\n" in text}
    assert len(marked) >= 7
    assert [
        path for path, text in marked.items() if not text.endswith("\nregister_original_path(__name__)\n")
    ] == []


@pytest.mark.parametrize("name", ["Log", "Output", "Queue", "Table"])
def test_the_source_of_a_moved_class_can_be_inspected(name: str) -> None:
    assert f"class {name}" in inspect.getsource(getattr(raftlog, name))


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "raftlog.client.extension",
        "raftlog.client.log",
        "raftlog.client.processing.state.window_operators",
        "raftlog.client.processing.work",
        "raftlog.client.queue.task",
        "raftlog.deployment.protocol",
    ],
)
def test_a_former_path_can_be_the_first_import_of_a_process(path: str) -> None:
    """Unpickling does that in a new Ray worker."""
    subprocess.run([sys.executable, "-c", f"import {path}; {path}.__file__"], check=True, cwd=ROOT)


def test_detached_actors_keep_their_modules_and_names() -> None:
    """Ray stores both for each actor, and a detached actor outlives an upgrade."""
    descriptors = [
        actor.__ray_metadata__.actor_creation_function_descriptor
        for actor in (MetadataActor, BrokerActor, SupervisorActor)
    ]
    assert [(each.module_name, each.class_name) for each in descriptors] == [
        ("raftlog.actors.metadata", "MetadataHost"),
        ("raftlog.actors.broker", "BrokerHost"),
        ("raftlog.actors.deployment_supervisor", "DeploymentSupervisor"),
    ]
