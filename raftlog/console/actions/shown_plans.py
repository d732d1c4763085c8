"""Keeps the plans that users have seen, and applies each of them at most once, and only while it holds."""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, Final

from raftlog.client.admin.previews.preview import Basis, check_unchanged
from raftlog.console.actions.action import Action, Confirmation, Plan
from raftlog.errors import ConfigError, RaftlogError
from raftlog.util.shielding import shield

if TYPE_CHECKING:
    from raftlog.console.site import Site

PLANS_MAX: Final = 50
"""How many plans are kept. A dialog requests one at each key press, and a plan may hold a large record."""
OUTCOMES_MAX: Final = 1_000


class OutcomeUnknown(Exception):
    """The brokers did not respond to a change, so it may or may not have been made."""


class ShownPlans:
    """The latest plans and their outcomes. A random string, the *seal*, identifies each plan."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._plans: dict[str, tuple[Action, Plan]] = {}
        self._outcomes: dict[str, asyncio.Task[str]] = {}

    def add(self, action: Action, plan: Plan) -> str:
        """Keep a plan, and return its seal."""
        seal = secrets.token_urlsafe(12)
        _add_bounded(self._plans, seal, (action, plan), PLANS_MAX)
        return seal

    async def confirm(self, seal: str, typed: str, confirmation: Confirmation) -> str:
        """Apply a plan, and return the sentence that says what was done.

        A browser that has lost the response may repeat the call, and then gets the first call's outcome.

        Raises:
            RaftlogError: The plan was rejected. The message says so if a part of it was applied.
            OutcomeUnknown: The plan may have been applied.
        """
        if seal not in self._outcomes:
            if seal not in self._plans:
                raise ConfigError("this preview has expired: review the new one")
            action, plan = self._plans[seal]
            if plan.asks and typed != plan.asks:
                raise ConfigError(f"nothing was done: type {plan.asks!r} to confirm")
            outcome = asyncio.create_task(self._apply(action, plan, confirmation))
            _add_bounded(self._outcomes, seal, outcome, OUTCOMES_MAX)

        try:
            # The change must not stop half-way if the browser disconnects.
            return await shield(self._outcomes[seal])
        except RaftlogError:
            # The user may confirm a rejected plan again, for example without a restore point.
            self._outcomes.pop(seal, None)
            raise

    async def _apply(self, action: Action, shown: Plan, confirmation: Confirmation) -> str:
        try:
            current = await action.plan(self._site)
        except RaftlogError as error:
            error.message = f"nothing was done: {error.message}"
            raise
        check_unchanged(_agreed(shown), _agreed(current))
        if obstacle := shown.obstacle or current.obstacle:
            raise ConfigError(f"nothing was done. {obstacle}")

        try:
            return await shown.apply(confirmation)
        except RaftlogError as error:
            if error.indeterminate or error.retriable:
                raise OutcomeUnknown(error.message) from error
            raise
        finally:  # Refresh even after an error, because a failed action may have been partly applied.
            await self._site.refresh_after_change()


def _agreed(plan: Plan) -> Basis:
    """Return everything that must be unchanged when the user confirms a plan."""
    return {**plan.basis, "the effect of this action": (list(plan.warnings), plan.destroys, plan.asks)}


def _add_bounded[T](items: dict[str, T], seal: str, item: T, size_max: int) -> None:
    items[seal] = item
    if len(items) > size_max:
        del items[next(iter(items))]
