"""Performs one lifecycle run, from its first step to its last."""

import random
from collections import Counter
from collections.abc import Collection
from typing import Final

from simulator.environment.short_intervals import UPKEEP, hurried
from simulator.life.archive_steps import ArchiveSteps
from simulator.life.maintenance import Maintenance
from simulator.life.profile import LifeProfile
from simulator.life.programs import Programs
from simulator.life.restores import Restores
from simulator.life.site import Site
from simulator.life.steps import Steps
from simulator.life.trouble import Trouble

_GAP_S_MAX: Final = 1.5


class Life:
    """One lifecycle run. Each step has a number, and its own Random seeded with the seed and that number. A
    failing run can therefore be repeated without some of its steps.

    Args:
        seed: everything random derives from it.
        profile: the settings of the run.

    Attributes:
        steps: how often each kind of step was taken.
    """

    def __init__(self, seed: int, profile: LifeProfile) -> None:
        self._seed = seed
        self._profile = profile
        self.steps: Counter[str] = Counter()
        self.site = Site(seed, profile)
        self._programs = Programs(self.site, random.Random(f"programs {seed}"))
        self._trouble = Trouble(self.site, self._programs)
        self._steps = Steps(self.site, self._programs, self._trouble)
        self._maintenance = Maintenance(self.site, self._programs)
        self._archive_steps = ArchiveSteps(self.site, self._programs, self._trouble)
        self._restores = Restores(self.site, self._programs, self._trouble)

    @property
    def counts(self) -> Counter[str]:
        """The event counters for the report."""
        ledger = self._programs.ledger
        records = {"records acknowledged in lives": ledger.acknowledged, "losses allowed": ledger.lost}
        return self.site.counts + Counter(records)

    def run(self, first: int = 0, skip: Collection[int] = ()) -> None:
        """Take all steps. After each, check the records that the cluster holds.

        Args:
            first: the number at which reports start counting the steps.
            skip: the numbers of the steps to leave out, as shown in reports.

        Raises:
            Violation: a guarantee was broken.
            SimulationError: the cluster made no progress.
            RaftlogError: the cluster rejected an operation that the manual describes.
        """
        with hurried(UPKEEP):
            self.site.found()
            self._programs.begin()
            if self.site.profile.has_archive:
                self._steps.use_archive()
            for number in range(self._profile.steps):
                if first + number not in skip and not self._restores.is_damaged:
                    self._step(number, first + number)
            self._programs.kill()

    def _step(self, number: int, shown: int) -> None:
        site, weights = self.site, self._profile.weights
        rng = site.random = random.Random(f"step {self._seed}/{number}")
        site.run_for(rng.uniform(0.0, _GAP_S_MAX))
        possible = self._steps.possible() | self._archive_steps.possible() | self._restores.possible()
        possible |= self._maintenance.possible()
        names = [name for name in possible if name in weights]
        if not names:
            return
        (name,) = rng.choices(names, [weights[each] for each in names])
        self.steps[name] += 1
        site.note(f"step {shown}: {name}")
        possible[name]()
        self._trouble.wait()
        if not self._restores.is_damaged:
            self._programs.audit()
        self._change_metadata()

    def _change_metadata(self) -> None:
        """Check that the metadata group still has a quorum, by submitting a change. The clients would not
        reveal a lost quorum, because they can read and write without one.
        """
        self.site.ask(lambda log: log.drain(self.site.brokers, undo=True))
