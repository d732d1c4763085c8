"""Tests how the workers of ``log.process`` are placed, loaded and replaced on a real Ray cluster."""

import asyncio
import copy
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import ray
from ray.exceptions import RayActorError, RuntimeEnvSetupError
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from waiting import PATIENCE_S, until

from raftlog.actors.options import processor_options
from raftlog.actors.workers.worker_actor import ActorWorker
from raftlog.errors import ConfigError
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.workers.supervisor import LoadFailed, WorkerLost

BROKEN_ENVIRONMENT = {"runtime_env": {"working_dir": "file:///no/such/folder/code.zip"}}


@pytest.fixture
def topic(log, request):
    """Return the name of a new topic with one record in each of its two partitions."""
    name = request.node.name.replace("[", "-").replace("]", "")
    log.create_topic(name, partitions=2)
    with log.producer() as producer:
        for partition in range(2):
            producer.send(name, b"x", partition=partition)
    return name


@pytest.fixture
def make_worker(log, topic):
    """Return a function that creates a worker without a supervisor."""
    workers = []

    def make(function, **options):
        work = describe_work(topic, None, topic, function, None, {})
        workers.append(ActorWorker(processor_options(options), log, work, function))
        return workers[-1]

    yield make
    for worker in workers:
        worker.kill()


def make_model(folder):
    """Return a model class that records its process id in a folder, and fails to load while the file "down"
    exists.
    """

    class Model:
        def __init__(self):
            if (folder / "down").exists():
                raise ConnectionError("503 from the model hub")
            (folder / f"{os.getpid()}.pid").touch()

        def __call__(self, record):
            return None

        def close(self):
            (folder / f"{os.getpid()}.closed").touch()

    return Model


def run_in(worker, function):
    return ray.get(worker._actor.__ray_call__.remote(function), timeout=PATIENCE_S)


def test_a_failed_load_in_a_replacement_does_not_stop_the_pool(log, topic, tmp_path, caplog):
    with log.process(topic, None, topic, make_model(tmp_path), workers=2) as pool:
        until("both workers run", lambda: (pool.stats.workers, pool.stats.records_in) == (2, 2))
        (tmp_path / "down").touch()
        os.kill(int(next(tmp_path.glob("*.pid")).stem), signal.SIGKILL)
        until("a load has failed", lambda: "raised ConnectionError: 503 from the model hub" in caplog.text)
        with log.producer() as producer:
            for partition in range(2):
                producer.send(topic, b"y", partition=partition)
        until("the other worker does all the work", lambda: pool.stats.records_in == 4)
        (tmp_path / "down").unlink()
        until("the pool has all its workers again", lambda: pool.stats.workers == 2)
    assert (len(list(tmp_path.glob("*.pid"))), len(list(tmp_path.glob("*.closed")))) == (3, 2)


def test_a_worker_that_has_loaded_but_not_begun_closes_its_model(make_worker, tmp_path):
    worker = make_worker(make_model(tmp_path))
    for method in (worker.place, worker.load, worker.stop):
        asyncio.run(method())
    assert len(list(tmp_path.glob("*.closed"))) == 1


@pytest.mark.parametrize("ending", ["end", "close"])
def test_the_end_of_the_work_and_closing_the_log_close_the_model(log, topic, tmp_path, ending):
    with copy.copy(log) as own:
        pool = own.process(
            topic, None, topic, make_model(tmp_path), (1, 1), "end" if ending == "end" else None
        )
        until("the work is done", pool.done if ending == "end" else lambda: pool.stats.records_in == 2)
    assert len(list(tmp_path.glob("*.closed"))) == 1


def test_the_error_of_a_constructor_that_never_succeeded_is_raised(log, topic, tmp_path):
    (tmp_path / "down").touch()
    with pytest.raises(ConnectionError, match="503 from the model hub"):
        log.process(topic, None, topic, make_model(tmp_path), workers=2).wait(PATIENCE_S)


def test_the_error_for_a_function_that_cannot_be_unpickled_is_raised(log, topic):
    class Function:
        def __call__(self, record):
            return None

        def __reduce__(self):
            return int, ("not a number",)

    with pytest.raises(RayActorError, match="not a number"):
        log.process(topic, None, topic, Function(), workers=(1, 1)).wait(PATIENCE_S)


def test_a_module_that_workers_cannot_import_gets_advice(log, topic, tmp_path, monkeypatch):
    (tmp_path / "only_on_the_driver.py").write_text("def work(record): pass")
    monkeypatch.syspath_prepend(tmp_path)
    from only_on_the_driver import work

    with pytest.raises(ConfigError, match=r"cannot import the module 'only_on_the_driver'.*working_dir"):
        log.process(topic, None, topic, work, workers=(1, 1)).wait(PATIENCE_S)


def test_a_broken_runtime_environment_counts_as_a_failed_load(make_worker):
    with pytest.raises(LoadFailed) as caught:
        asyncio.run(make_worker(print, **BROKEN_ENVIRONMENT).place())
    assert isinstance(caught.value.original, RuntimeEnvSetupError)


def test_an_actor_that_ray_has_restarted_counts_as_lost(make_worker, tmp_path):
    worker = make_worker(make_model(tmp_path))
    asyncio.run(worker.place())
    asyncio.run(worker.load())
    first = run_in(worker, lambda _: os.getpid())
    os.kill(first, signal.SIGKILL)

    def is_restarted():
        try:
            return run_in(worker, lambda _: os.getpid()) != first
        except RayActorError:
            return False

    until("Ray has restarted the actor", is_restarted)
    for method in (worker.load, worker.begin, worker.report, worker.result, worker.stop):
        with pytest.raises(WorkerLost):
            asyncio.run(method())
    assert len(list(tmp_path.iterdir())) == 1


def test_a_constructor_can_install_a_signal_handler(log, topic):
    class Model:
        def __init__(self):
            signal.signal(signal.SIGUSR1, lambda *_: None)

        def __call__(self, record):
            return None

    assert log.process(topic, None, topic, Model, (1, 1), "end").wait(PATIENCE_S).records_in == 2


@pytest.mark.parametrize("workers", [2, (1, 1)])
def test_workers_fit_into_a_placement_group_of_cpus(log, topic, workers):
    group = placement_group([{"CPU": 1}])

    def check_group(record):
        assert ray.util.get_current_placement_group() == group

    try:
        options = {"scheduling_strategy": PlacementGroupSchedulingStrategy(group)}
        pool = log.process(
            topic, None, topic, check_group, workers, "end", actor_options=options, on_error="raise"
        )
        assert pool.wait(PATIENCE_S).records_in == 2
    finally:
        remove_placement_group(group)


def run_driver(name, *arguments):
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name(name), *arguments],
        env=os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_program_survives_ray_shutdown_with_running_workers(log, tmp_path):
    output = run_driver("shutdown_driver.py", tmp_path, log.name)
    assert "Ray was shut down while the workers of log.process were running" in output
    run_driver("reinit_driver.py", log.name)
