"""Runs real programs as the jobs of the fake Ray, each as a simulated process with its own gate."""

import asyncio
import itertools

from raftlog import aio
from raftlog.client.admin.health.deployments import deployment_problems
from raftlog.client.work.gate import describe_error
from raftlog.deployment.outcomes import outcome_of
from simulator.environment.loop import current_node
from tests.deployment.supervisor_kit import FakeJob


class ProgramJob(FakeJob):
    """A job whose command names one of the site's programs."""

    task = None

    def __init__(self, site, *arguments):
        super().__init__(*arguments)
        self.site = site

    def tick(self):
        if self.job.state != "running":
            super().tick()
        elif self.task is None:
            self.task = self.ray.loop.run_as(self.job.id, self._run())
        elif self.task.done():
            self.exit(self.task.result())
        else:
            self.reporter.step()

    async def _run(self):
        try:
            await self.site.programs[self.behaviour](self.site.connect(self.job.id))
        except SystemExit:  # The supervisor has stopped a loop with ``until``.
            return None
        except Exception as error:  # noqa: BLE001
            return describe_error(error)

    def end(self, state, error):
        super().end(state, error)
        self.ray.loop.kill(self.job.id)


class Site:
    """A cluster with the topics "in", "more", "middle" and "out", and a deployment called "app"."""

    def __init__(self, deployments):
        self.kit, self.loop, self.cluster = deployments, deployments.loop, deployments.cluster
        self.programs, self.sent = {}, []
        self._requests = itertools.count()
        deployments.ray.job_class = lambda *arguments: ProgramJob(self, *arguments)
        for topic in ("in", "more", "middle", "out"):
            self.kit.with_log(lambda log, topic=topic: log.create_topic(topic, partitions=1))

    def connect(self, node):
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    def join_gate(self, *arguments):
        job = self.kit.ray.jobs.get(current_node.get().name)
        return job and job.gate.join(*arguments)

    def start_traffic(self, every_s=2.0):
        async def write():
            async with self.connect("writer").producer() as producer:
                while True:
                    self.sent.append(b"%d" % len(self.sent))
                    await (await producer.send("in", self.sent[-1], b"key"))
                    await asyncio.sleep(every_s)

        self.loop.run_as("writer", write())

    def read(self, topic):
        async def read(log):
            if topic not in await log.topics():
                return []
            async with log.consumer(topic) as consumer:
                return [each.value async for each in consumer.records(until="end")]

        return self.kit.with_log(read)

    def begin(self, program, **options):
        name = f"program-{id(program)}"
        self.programs[name] = program
        return self.kit.start_deploy(name, **options)

    def deploy(self, program, **options):
        """Deploy an async function of a Log. Return the exit code and the output of ``raftlog deploy``."""
        return self._outcome(self.begin(program, **options))

    def rollback(self, to=None):
        request = f"rollback-{next(self._requests)}"
        return self._outcome(self.kit.call("rollback", "app", to, 60, False, False, request))

    def _outcome(self, ticket):
        self.kit.outcome(ticket.version)
        self.loop.run_for(0.5)
        outcome = outcome_of(self.kit.status(), ticket, stop_first=False)
        return int(outcome.has_failed), "\n".join(outcome.sentences)

    def problems(self):
        return [each.what for each in deployment_problems(self.kit.call("statuses"), "default")]


async def copy(record, *_):
    return record.value


async def broken(*_):
    raise NameError("a typing error")


async def hangs(*_):
    await asyncio.Event().wait()


def pipeline(*steps):
    """Return a program. Each step is a pause in seconds, an exception, or the arguments of ``stage``."""

    async def program(log):
        loops = []
        for step in steps:
            if isinstance(step, Exception):
                raise step
            if isinstance(step, dict):
                loops.append(log.process(**step))
            else:
                await asyncio.sleep(step)
        await asyncio.gather(*(each.wait() for each in loops))

    return program


def stage(group="g", fn=copy, source="in", sink="out", **settings):
    return dict(source=source, sink=sink, group=group, fn=fn, **settings)
