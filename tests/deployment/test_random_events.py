"""Random commands and faults, with up to two supervisors, which may crash after every step.

Two versions never work at once, which the fake Ray checks, and no version is replaced by one that was
requested before it once it has processed a record. When the faults end, exactly what is declared runs.
"""

import random

import pytest

from raftlog.errors import RaftlogError
from tests.deployment.supervisor_kit import BEHAVIOURS, TICK_S


class Scenario:
    def __init__(self, deployments, seed, crashes_after_every_step):
        self.world, self.ray, self.random = deployments, deployments.ray, random.Random(seed)
        self.crashes_after_every_step = crashes_after_every_step
        self.requested_at = {}
        """When each version was last deployed or rolled back to."""
        self.newest_success = None
        self.ray.note_success = self.note_success

    def note_success(self, job):
        submitted_ms = job.started_ms
        version = job.uid, job.version
        if self.newest_success is not None and self.newest_success[0] != version:
            before, requested_ms = self.newest_success
            assert self.requested_at[version] >= requested_ms, f"{version} has returned after {before}"
        if self.newest_success is None or self.newest_success[0] != version:
            self.newest_success = version, min(self.requested_at[version], submitted_ms)

    def command(self, method, *arguments):
        try:
            ticket = self.world.call(method, *arguments)
        except RaftlogError:
            return
        if ticket is not None:
            self.requested_at[self.world.declaration().uid, ticket.version] = self.world.loop.wall_ms()

    def deploy(self):
        chance = self.random.random
        behaviour = self.random.choice([*BEHAVIOURS, "works", "works", "works"])
        arguments = self.world.deploy_arguments(
            behaviour,
            replicas=self.random.choice([1, 1, 2]),
            timeout_s=35.0,
            stop_first=behaviour == "gateless" or chance() < 0.2,
            replaces=chance() < 0.6,
        )
        self.command("deploy", *arguments)

    def rollback(self):
        if "app" in self.world.stored():
            version = self.random.choice(self.world.declaration().versions)
            stop_first = version.program.command == ("gateless",)
            self.command("rollback", "app", version.number, 35.0, stop_first, True, str(self.random.random()))

    def pause_or_resume(self):
        self.command(self.random.choice(["pause", "resume", "resume"]), "app")

    def delete(self):
        self.command("delete", "app")

    def kill_a_program(self):
        if live := self.ray.live():
            self.random.choice(live).end("failed", "the program was killed by signal 9")

    def change_supervisors(self):
        if len(self.world.supervisors) == 2 or self.random.random() < 0.4:
            self.world.kill_supervisor(self.random.choice(list(self.world.supervisors)))
            self.world.loop.run_for(self.random.choice([0, 3, 15]))
        self.world.start_supervisor()

    def freeze_a_supervisor(self):
        node = self.random.choice(list(self.world.supervisors))
        self.world.loop.pause(node)
        self.world.loop.run_for(self.random.choice([2, 20]))
        self.world.loop.resume(node)

    def lose_ray(self):
        for node in list(self.world.supervisors):
            self.world.kill_supervisor(node)
        self.ray.jobs.clear()
        self.world.start_supervisor()

    def lose_the_dashboard(self):
        self.ray.is_reachable = False
        self.world.loop.run_for(5)
        self.ray.is_reachable = True

    def steps_taken(self):
        return self.ray.changes, self.world.stored().copy()

    def let_time_pass(self, seconds):
        loop = self.world.loop
        end = loop.time() + seconds
        while loop.time() < end:
            before = self.steps_taken()
            loop.run_for(0.02 if self.crashes_after_every_step else TICK_S)
            if self.crashes_after_every_step and self.steps_taken() != before:
                self.world.restart_supervisor()

    def run(self, events):
        choices = [self.deploy] * 6 + [self.rollback, self.pause_or_resume, self.kill_a_program] * 2
        choices += [self.change_supervisors] * 3 + [self.freeze_a_supervisor, self.lose_ray]
        choices += [self.lose_the_dashboard, self.delete]
        for _ in range(events):
            self.random.choice(choices)()
            self.let_time_pass(self.random.choice([0.1, 1, 3, 6, 6, 12]))

    def check_convergence(self):
        world = self.world
        self.command("resume", "app")
        self.command("deploy", *world.deploy_arguments("works", replicas=2, replaces=True))
        number = world.declaration().versions[-1].number
        for _ in range(200):
            self.let_time_pass(1)
            if world.declaration().rollout is None and len(self.ray.live()) == len(self.ray.working()) == 2:
                break
        declaration = world.declaration()
        assert (declaration.current, self.ray.working()) == (number, [number, number])
        assert {each.job.id for each in self.ray.live()} == set(map(declaration.job_id, declaration.runs))
        assert len(declaration.versions) <= 5
        assert all(each.outcome != "deploying" for each in declaration.versions)
        assert world.package_ids() >= {each.package.id for each in declaration.versions}


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True], ids=["steady", "crashing"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
def test_the_supervisor_keeps_its_invariants_under_random_events(make_deployments, seed, crashes):
    scenario = Scenario(make_deployments(seed), seed, crashes)
    scenario.run(20)
    scenario.check_convergence()
