"""The loops of a deployed program wait at the gate, report their progress, and stop when they are told to.

The tests play the supervisor, and call the gate directly in place of its reporting thread.
"""

import asyncio
import sys
import threading
from concurrent.futures import Future

import pytest
from waiting import PATIENCE_S, until

import raftlog
from raftlog import aio
from raftlog.client.work import gate as gate_module
from raftlog.client.work.gate import Gate, Progress, Reporter
from raftlog.client.work.protocol import VARIABLE, Instruction, JobIdentity, LoopId
from raftlog.data.stream_gate import StreamGate
from raftlog.errors import ConfigError, UnknownGroup, UnknownQueue, UnknownTopic

JOB = JobIdentity("default", "embed", 2, 0, "job")
WAIT, RUN, STOP = (Instruction(action) for action in ("wait", "run", "stop"))
KINDS = ["process", "process as queue", "aio process", "work", "aio work"]


@pytest.fixture
def gate(monkeypatch):
    gate = Gate(JOB)
    monkeypatch.setenv(VARIABLE, JOB.encode())
    monkeypatch.setattr(gate_module, "_current", (gate, None))
    yield gate
    gate.obey(STOP)


@pytest.fixture
def topic(raftlog_log, raftlog_topic):
    raftlog_log.create_topic(raftlog_topic)
    with raftlog_log.producer() as producer:
        for number in range(3):
            producer.send(raftlog_topic, b"%d" % number)
    return raftlog_topic


def in_thread(function):
    future = Future()

    def run():
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def start(kind, log, topic, fn, **settings):
    """Run a loop as a program would, and return the future of its end."""

    async def run_async():
        async with aio.Log(log.bootstrap) as own:
            if kind == "aio work":
                return await own.queue(topic, group=topic, **settings).work(fn)
            return await own.process(topic, None, group=topic, fn=fn, **settings).wait()

    if kind.startswith("aio"):
        return in_thread(lambda: asyncio.run(run_async()))
    if kind == "work":
        return in_thread(lambda: log.queue(topic, group=topic, **settings).work(fn))
    order = "partition" if kind == "process" else "none"
    return in_thread(lambda: log.process(topic, None, group=topic, fn=fn, order=order, **settings).wait())


def states(gate):
    return [each.state for each in gate.report().loops]


def only_loop(gate):
    (loop,) = gate.report().loops
    return loop


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_loop_does_nothing_until_the_gate_opens_and_stops_on_request(gate, raftlog_log, topic, kind):
    seen = []
    ended = start(kind, raftlog_log, topic, seen.append)
    until("the loop is at the gate", lambda: states(gate) == ["at_gate"])
    gate.obey(WAIT)
    with pytest.raises(UnknownGroup):
        raftlog_log.describe_group(topic)
    with pytest.raises(UnknownQueue):
        raftlog_log.describe_queue(topic, topic)
    assert not seen
    assert only_loop(gate).id == LoopId("queue" if "work" in kind else "process", topic, (topic,))

    gate.obey(RUN)
    gate.obey(WAIT)
    until("all records are reported", lambda: only_loop(gate).succeeded == 3)
    assert states(gate) == ["running"]

    gate.obey(STOP)
    ended.result(PATIENCE_S)
    last = only_loop(gate)
    assert (last.state, last.succeeded, last.failed_calls, last.error) == ("ended", 3, 0, None)


@pytest.mark.parametrize("kind", KINDS)
def test_a_misspelled_topic_fails_before_the_gate(gate, raftlog_log, kind):
    assert isinstance(start(kind, raftlog_log, "txets", print).exception(PATIENCE_S), UnknownTopic)
    assert set(states(gate)) <= {"failed"}


@pytest.mark.quick_cases("process")
@pytest.mark.parametrize("kind", KINDS)
def test_failed_calls_and_dead_letters_do_not_count_as_successes(gate, raftlog_log, topic, kind):
    gate.obey(RUN)
    ended = start(kind, raftlog_log, topic, lambda _: 1 / 0, retries=0)
    until("all three records have failed", lambda: [each.dead_letters for each in gate.report().loops] == [3])
    loop = only_loop(gate)
    assert (loop.succeeded, loop.failed_calls, loop.error) == (0, 3, "ZeroDivisionError: division by zero")
    gate.obey(STOP)
    ended.result(PATIENCE_S)


def test_a_processor_that_waits_out_an_outage_reports_failed_calls(gate, raftlog_log, topic):
    def postpone(record):
        raise raftlog.RetryLater(60)

    gate.obey(RUN)
    with raftlog_log.process(topic, None, group=topic, fn=postpone):
        until("a call has failed", lambda: only_loop(gate).failed_calls)
        assert only_loop(gate).succeeded == 0


def test_a_loop_counts_as_failed_until_the_program_retrieves_the_error_and_creates_it_again(
    gate, raftlog_log, topic
):
    class Model:
        def __init__(self):
            raise FileNotFoundError("weights.bin")

        def __call__(self, record):
            pass

    processing = raftlog_log.process(topic, None, group=topic, fn=Model)
    until("the loop has ended", processing.done)
    assert (states(gate), only_loop(gate).error) == (["failed"], "FileNotFoundError: weights.bin")
    with pytest.raises(FileNotFoundError):
        processing.wait()
    assert (states(gate), only_loop(gate).is_retrieved) == (["failed"], True)
    with raftlog_log.process(topic, None, group=topic, fn=print):
        until("the new loop has taken its place", lambda: states(gate) == ["ended", "at_gate"])


def test_a_class_is_loaded_before_the_gate_and_closed_if_the_program_stops_there(gate, raftlog_log, topic):
    events = []

    class Model:
        def __init__(self):
            events.append("loaded")

        def __call__(self, record):
            events.append("called")

        def close(self):
            events.append("closed")

    with raftlog_log.process(topic, None, group=topic, fn=Model):
        until("the loop is at the gate", lambda: states(gate) == ["at_gate"])
        assert events == ["loaded"]
    assert (events, states(gate)) == (["loaded", "closed"], ["ended"])


@pytest.mark.parametrize("how", ["stop", "close"])
def test_a_queue_can_be_stopped_at_the_gate(gate, raftlog_log, topic, how):
    seen, queue = [], raftlog_log.queue(topic)
    ended = in_thread(lambda: queue.work(seen.append))
    until("the loop is at the gate", lambda: states(gate) == ["at_gate"])
    getattr(queue, how)()
    assert (ended.result(PATIENCE_S), seen) == (0, [])


@pytest.mark.quick_cases("process")
@pytest.mark.parametrize("kind", ["process", "aio process"])
def test_the_code_after_an_interrupted_bounded_loop_does_not_run(gate, raftlog_log, topic, kind):
    gate.obey(RUN)
    ended = start(kind, raftlog_log, topic, lambda _: gate.obey(STOP), until="end")
    assert isinstance(ended.exception(PATIENCE_S), SystemExit)


def test_ready_waits_at_the_gate_as_one_loop(gate):
    passed = in_thread(raftlog.ready)
    until("the loop is at the gate", lambda: states(gate) == ["at_gate"])
    assert not passed.done()
    gate.obey(RUN)
    passed.result(PATIENCE_S)
    raftlog.ready()
    assert states(gate) == ["running"]


def test_nothing_changes_outside_a_deployment(raftlog_log, topic):
    raftlog.ready()
    assert (
        raftlog_log.process(topic, None, group=topic, fn=lambda _: None, until="end").wait().records_in == 3
    )
    assert gate_module._current is None


def test_a_deployed_program_only_connects(gate, monkeypatch):
    monkeypatch.setattr("raftlog.api.connect.connect", lambda name: ("connected", name))
    assert raftlog.start(brokers=3, new=True) == ("connected", None)
    assert raftlog.start("other") == ("connected", "other")
    with pytest.raises(ConfigError, match="cannot shut down"):
        raftlog.shutdown()


def test_no_loop_passes_the_gate_after_a_stop_or_at_exit():
    gate = Gate(JOB)
    waiting = gate.join(LoopId("own"), pytest.fail, Progress)
    assert not waiting.try_to_pass()
    Reporter(gate, lambda _: None).finish(timeout=0)
    assert not waiting.try_to_pass()
    for instruction in (RUN, STOP, RUN):
        gate.obey(instruction)
    assert not gate.join(LoopId("own"), pytest.fail, Progress).try_to_pass()


def test_counts_of_ended_loops_are_summed():
    gate = Gate(JOB)
    for _ in range(100):
        gate.join(LoopId("process", "a"), pytest.fail, lambda: Progress(2, 1, 1, "\ud800")).end()
        gate.report()
    loop = only_loop(gate)
    assert (loop.succeeded, loop.dead_letters, loop.error) == (200, 100, "\\ud800")


def test_reports_are_sent_when_due_and_at_once_after_a_change():
    now, sent, progress = [0.0], [], [Progress()]
    gate = Gate(JOB, lambda: now[0])
    responses = [WAIT, RUN, None, WAIT, WAIT]
    reporter = Reporter(gate, lambda report: sent.append(report) or responses.pop(0))
    loop = gate.join(LoopId("own"), pytest.fail, lambda: progress[0])

    def sends():
        before = len(sent)
        reporter.step()
        return len(sent) > before

    assert [sends(), sends(), loop.try_to_pass(), sends(), loop.try_to_pass()] == [1, 0, 0, 1, 1]
    assert [sends(), gate.is_open] == [True, True]  # the supervisor is down
    progress[0] = Progress(succeeded=2)
    assert not sends()
    now[0] += 1
    assert sends()
    gate.error = "KeyError"
    reporter.finish(timeout=0)
    assert sends()
    assert (sent[-1].error, sent[-1].loops[0].state) == ("KeyError", "ended")
    assert reporter.has_finished.is_set()


def test_a_program_that_outlives_its_main_thread_counts_as_failed():
    now = [0.0]
    gate = Gate(JOB, lambda: now[0])
    gate.note_death(threading.main_thread(), KeyError("main"))
    assert (gate.report().error, states(gate)) == ("KeyError: 'main'", [])
    now[0] += 10
    assert (only_loop(gate).state, only_loop(gate).error) == ("failed", "KeyError: 'main'")


class Stream:
    """The part of ``raftlog.stream`` that concerns the gate."""

    def __init__(self):
        self.is_stopped = threading.Event()
        self.gate = StreamGate("lake", ["views"], self.stop)
        self.gate.wait(self.is_stopped.is_set)

    def stop(self):
        self.is_stopped.set()


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_stream_fails_with_the_thread_that_runs_its_body(gate, monkeypatch, is_kept):
    def sink():
        kept.extend([Stream()] * is_kept)
        raise OSError("the catalog is down")

    kept = []
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    gate_module.watch_program()
    gate.obey(RUN)
    for target in (lambda: 1 / 0, sink):
        assert states(gate) == []
        (thread := threading.Thread(target=target)).start()
        thread.join()
    assert states(gate) == ["ended", "failed"]
    assert gate.report().loops[-1].error == "OSError: the catalog is down"


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_dropped_stream_has_finished_only_if_it_was_stopped(gate, is_stopped):
    gate.obey(RUN)
    stream = Stream()
    if is_stopped:
        stream.stop()
    del stream
    assert (only_loop(gate).state, only_loop(gate).is_finished) == ("ended", is_stopped)


@pytest.mark.parametrize(("rows", "dead_letters", "succeeded"), [([], 0, 0), ([2, 1], 3, 0), ([2, 2], 3, 1)])
def test_markers_and_dead_letters_are_not_the_first_success_of_a_stream(gate, rows, dead_letters, succeeded):
    gate.obey(RUN)
    stream = Stream()
    stream.gate.note_batch(4, dead_letters, rows)
    assert only_loop(gate).succeeded == 0
    stream.gate.note_committed()
    assert only_loop(gate).succeeded == succeeded
