"""Programs that exit without closing anything print no warnings, and their last records are delivered."""

import pickle
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

import pytest
from waiting import PATIENCE_S

from raftlog.client.work.protocol import JobIdentity
from raftlog.testing import LocalCluster
from tests.client.real_world import run_python

EARLY = """
import atexit, logging, logging.handlers, pathlib, pickle, sys, threading

def last():  # runs after raftlog's own function, which is registered later
    producer.send("logs", b"late")
    producer.send_batch("logs", [b"of", b"a batch"])
    with log.producer(transactional_id="late") as another, another.transaction() as txn:
        txn.send("logs", b"in a transaction")
    print(log.topics())

atexit.register(last)
log = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
"""
LEFT_OPEN = """
producer = log.producer(linger_ms=60_000)
producer.send("logs", b"buffered")
payments = log.producer(transactional_id="payments")
with payments.transaction() as txn:
    txn.send("logs", b"paid")
reader, member = log.consumer("logs"), log.consumer("logs", group="readers")
assert reader.poll(30) and member.poll(30)
table = log.table("logs")
len(table)
begun = threading.Event()
work = log.process("logs", None, group="workers", fn=lambda record: begun.set())
assert begun.wait(30)
"""
FIRST_USE = """
class ToTopic(logging.Handler):
    producer = None

    def emit(self, record):
        self.producer = self.producer or log.producer()
        self.producer.send("logs", record.getMessage().encode())

logging.getLogger("app").addHandler(logging.handlers.MemoryHandler(100, target=ToTopic()))
logging.getLogger("app").error("the last words")
atexit.unregister(last)
"""


SLOW_TEARDOWN = """
import ctypes, resource
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, ctypes.c_void_p(6), None)  # Native destructors run after Python has ended.
atexit.unregister(last)
with log.producer() as producer:
    producer.send("logs", b"1")
del log, producer
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs glibc")
def test_no_timer_fires_while_native_libraries_unload(tmp_path: Path) -> None:
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        assert run_python(EARLY + SLOW_TEARDOWN, str(tmp_path / "log")).returncode == 0


@pytest.mark.slow_cases("left open")
@pytest.mark.parametrize(
    ("program", "arrive"),
    [
        (LEFT_OPEN, [b"a batch", b"buffered", b"in a transaction", b"late", b"of", b"paid"]),
        (FIRST_USE, [b"the last words"]),
    ],
    ids=["left open", "first used at exit"],
)
def test_exit_prints_no_warnings_and_delivers_all_records(
    program: str, arrive: list[bytes], tmp_path: Path
) -> None:
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        ended = run_python(EARLY + program, str(tmp_path / "log"))
        said = [line for line in ended.stderr.splitlines() if "ignores records without a key" not in line]
        assert (ended.returncode, said) == (0, [])
        with cluster.log.consumer("logs") as consumer:
            assert sorted(record.value for record in consumer.records(until="end")) == arrive
        groups = cluster.log.groups()
        assert [cluster.log.describe_group(each).state for each in groups] == ["empty"] * len(groups)


SIGTERM_AT_EXIT = """
import logging, os, pathlib, pickle, signal, sys
os.environ["RAFTLOG_DEPLOYMENT"] = sys.argv[2]
from raftlog.client.work import gate
from raftlog.client.work.protocol import Instruction

def stop_once_running(report):
    is_running = any(loop.state == "running" for loop in report.loops)
    return Instruction("stop" if is_running else "run")

class SignalAtExit(logging.Handler):
    def flush(self):  # raftlog flushes the handlers just before it delivers the buffered records
        signal.raise_signal(signal.SIGTERM)

gate._connect = lambda job: {supervisor}
signal_at_exit = SignalAtExit()
signal.signal(signal.SIGTERM, {handler})
log = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
{loop}
producer = log.producer(linger_ms=60_000)
producer.send("logs", b"buffered")
"""
JOB = JobIdentity("default", "program", version=1, replica=0, job_id="job")


@pytest.mark.quick_cases("like Ray's")
@pytest.mark.parametrize(
    ("handler", "printed"),
    [
        ("signal.SIG_DFL", set()),
        ("lambda number, _: sys.exit(number)", set()),
        ("lambda *_: print('handled')", {"handled"}),
    ],
    ids=["default", "like Ray's", "the program's own"],
)
def test_sigterm_does_not_interrupt_the_exit_of_a_stopped_deployment(handler, printed, tmp_path):
    loop = 'log.process("logs", None, group="workers", fn=lambda record: None).wait()'
    program = SIGTERM_AT_EXIT.format(supervisor="stop_once_running", handler=handler, loop=loop)
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        ended = run_python(program, str(tmp_path / "log"), JOB.encode())

        with cluster.log.consumer("logs") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"buffered"]
    assert (ended.returncode, ended.stderr, set(ended.stdout.split())) == (0, "", printed)


@pytest.mark.quick_cases("without a loop")
@pytest.mark.parametrize("loop", ["", "gate.ready()"], ids=["without a loop", "with a loop"])
def test_sigterm_ends_an_exiting_process_of_a_running_deployment(loop, tmp_path):
    supervisor = 'lambda report: Instruction("run")'
    program = SIGTERM_AT_EXIT.format(supervisor=supervisor, handler="signal.SIG_DFL", loop=loop)
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        ended = run_python(program, str(tmp_path / "log"), JOB.encode())

    assert ended.returncode == -signal.SIGTERM


STOPPED = """
import atexit, ctypes, multiprocessing, os, pathlib, pickle, signal, sys, threading
os.environ["RAFTLOG_DEPLOYMENT"] = sys.argv[2]
from raftlog.client.work import gate
from raftlog.client.work.protocol import Instruction

def stop_once_running(report):
    is_running = any(loop.state == "running" for loop in report.loops)
    return Instruction("stop" if is_running else "run")

gate._connect = lambda job: stop_once_running
log = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
log.process("logs", None, group="workers", fn=lambda record: None).wait()
producer = log.producer(linger_ms=60_000)
producer.send("logs", b"buffered")
"""
ALARM_LIKE_RAYS = """
from raftlog.client.cluster import ending
ending._RAY_ABORT_S = 20
libc = ctypes.CDLL(None)
libc.signal(signal.SIGALRM, libc.abort)
signal.alarm(20)  # The alarm aborts the process, unless raftlog cancels it.
while signal.getitimer(signal.ITIMER_REAL)[0]:
    threading.Event().wait(0.01)
"""
HANG_UNTIL_ALARM = """
signal.alarm(2)
threading.Event().wait(20)
"""
OWN_ALARM = """
expired = threading.Event()
signal.signal(signal.SIGALRM, lambda *_: expired.set())
signal.alarm(1)
assert expired.wait(20)
"""
FORK_AT_EXIT = """
def run_child(has_started):
    has_started.set()
    threading.Event().wait(20)

def terminate_child():
    context = multiprocessing.get_context("fork")
    has_started = context.Event()
    child = context.Process(target=run_child, args=(has_started,))
    child.start()
    has_started.wait()
    child.terminate()
    child.join()
    if child.exitcode != -signal.SIGTERM:
        os._exit(1)

atexit.register(terminate_child)
"""


@pytest.mark.quick_cases("an alarm like Ray's")
@pytest.mark.parametrize(
    "clean_up",
    [ALARM_LIKE_RAYS, OWN_ALARM, FORK_AT_EXIT],
    ids=["an alarm like Ray's", "its own alarm", "a child that it forks at exit"],
)
def test_a_stopped_deployment_finishes_its_clean_up(clean_up, tmp_path):
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        ended = run_python(STOPPED + clean_up, str(tmp_path / "log"), JOB.encode())

        assert ended.returncode == 0, ended.stderr
        with cluster.log.consumer("logs") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"buffered"]


@pytest.mark.slow
@pytest.mark.parametrize("before", ["", ALARM_LIKE_RAYS], ids=["alone", "after an alarm like Ray's"])
def test_a_stopped_deployment_can_limit_its_clean_up_with_an_alarm(before, tmp_path):
    with LocalCluster(brokers=1) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        ended = run_python(STOPPED + before + HANG_UNTIL_ALARM, str(tmp_path / "log"), JOB.encode())

    assert ended.returncode == -signal.SIGALRM, ended.stderr


# -- records that are still buffered during an outage --------------------------------------------------------

OUTAGE = """
import atexit, pathlib, pickle, sys
atexit.register(print, "the last function has run")
unflushed = open(sys.argv[1] + ".out", "w")
unflushed.write("written at the teardown")
log = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())

def main():
    producer = log.producer(request_timeout_ms=500, delivery_timeout_ms={timeout_ms})
    producer.send("logs", b"first").result()
    print("ready", flush=True)
    sys.stdin.readline()
    producer.send("logs", b"buffered")
    return producer

{run}
"""
ASYNCIO = """
import asyncio
from raftlog import aio

async def main():
    producer = aio.Log(log.bootstrap).producer(request_timeout_ms=500, delivery_timeout_ms=1500)
    await (await producer.send("logs", b"first"))
    print("ready", flush=True)
    sys.stdin.readline()
    await producer.send("logs", b"buffered")

asyncio.run(main())
"""
CHILD = """
import multiprocessing, os, warnings
warnings.simplefilter("ignore")
stdin = os.fdopen(os.dup(0))

def in_child():
    sys.stdin = stdin
    in_child.producer = main()

child = multiprocessing.get_context("fork").Process(target=in_child)
child.start()
child.join()
sys.exit(child.exitcode)
"""


@contextmanager
def exiting_during_an_outage(tmp_path, run="producer = main()", timeout_ms=600_000):
    with LocalCluster(brokers=3) as cluster:
        cluster.log.create_topic("logs")
        (tmp_path / "log").write_bytes(pickle.dumps(cluster.log))
        command = [sys.executable, "-c", OUTAGE.format(run=run, timeout_ms=timeout_ms), str(tmp_path / "log")]
        with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True) as program:
            try:
                assert program.stdout.readline() == "ready\n"
                cluster.kill_broker(1)
                cluster.kill_broker(2)
                program.stdin.close()
                yield cluster, program
            finally:
                program.kill()


def wait_for_notice(program):
    assert any("does not end before that, unless you press Ctrl-C" in line for line in program.stderr)


@pytest.mark.slow
def test_an_exit_waits_for_its_records_and_says_so(tmp_path):
    run = "from raftlog.client.cluster import ending; ending.patience.give_up(); producer = main()"
    with exiting_during_an_outage(tmp_path, run) as (cluster, program):
        wait_for_notice(program)
        with pytest.raises(subprocess.TimeoutExpired):
            program.wait(3)
        cluster.restart_broker(1)
        assert program.wait(PATIENCE_S) == 0
        with cluster.log.consumer("logs") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"first", b"buffered"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "run", ["producer = main()", "main()", ASYNCIO, CHILD], ids=["open", "dropped", "asyncio", "child"]
)
def test_an_exit_that_drops_records_has_code_1_and_cleans_up(tmp_path, run):
    with exiting_during_an_outage(tmp_path, run, timeout_ms=1500) as (_, program):
        assert program.wait(PATIENCE_S) == 1
        assert "its delivery failed" in program.stderr.read()
        assert program.stdout.read() == "the last function has run\n"
    assert (tmp_path / "log.out").read_text() == "written at the teardown"


@pytest.mark.slow
def test_ctrl_c_ends_the_wait_of_an_exit(tmp_path):
    run = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); producer = main()"
    with exiting_during_an_outage(tmp_path, run) as (_, program):
        wait_for_notice(program)
        program.send_signal(signal.SIGINT)
        assert program.wait(PATIENCE_S / 2) == 1
        assert "1 records are still in flight" in program.stderr.read()


LOGS_IN_AT_EXIT = """
import atexit, sys, raftlog

def last():
    log = raftlog.connect(servers=sys.argv[1], user="ann", password="a password", ca_file=sys.argv[2] or None)
    with log, log.producer() as producer:
        producer.send("logs", b"late")

atexit.register(last)
import concurrent.futures.thread  # Its executors accept no work once the exit has begun.
"""


@pytest.mark.slow_cases("tls")
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_a_client_can_log_in_during_the_exit(tls):
    with LocalCluster(users={"ann": "a password"}, tls=tls) as cluster:
        cluster.log.create_topic("logs")
        ended = run_python(LOGS_IN_AT_EXIT, cluster.servers, str(cluster.ca_file) if tls else "")
        assert (ended.returncode, ended.stderr) == (0, "")
        with cluster.log.consumer("logs") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"late"]


STOPS_ITS_CLUSTER = """
import copy
from raftlog.testing import LocalCluster

with LocalCluster() as cluster:
    cluster.log.create_topic("logs")
    producer = copy.copy(cluster.log).producer(delivery_timeout_ms=3_600_000)
    producer.send("logs", b"first").result()
producer.send("logs", b"too late")
"""


def test_an_exit_does_not_wait_for_a_cluster_that_the_program_has_stopped():
    ended = run_python(STOPS_ITS_CLUSTER)
    assert (ended.returncode, "1 records are still in flight" in ended.stderr) == (1, True), ended.stderr
