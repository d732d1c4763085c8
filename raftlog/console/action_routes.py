"""The endpoints that plan (preview) and run actions.

An action is a change to the cluster, such as deleting a topic. These endpoints are the console's only way to
make a change, and they apply only a plan that the user has seen.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aiohttp import web

from raftlog.console.actions import access, groups, queues, records, topics, transactions
from raftlog.console.actions.action import Action, Confirmation
from raftlog.console.actions.shown_plans import OutcomeUnknown, ShownPlans
from raftlog.console.site import PLAN_PATH_PREFIX, SITE, decode_body, json_response
from raftlog.errors import ConfigError, RaftlogError

routes = web.RouteTableDef()

PLANS: Final = web.AppKey("plans", ShownPlans)
BODY_BYTES_MAX: Final = 4 << 20
"""The size limit of a request. It leaves room for the largest value that the console shows, typed in hex."""
_STATUS_OUTCOME_UNKNOWN: Final = 504

ACTIONS: Final[dict[str, type[Action]]] = {
    "create-topic": topics.CreateTopic,
    "alter-topic": topics.AlterTopic,
    "delete-topic": topics.DeleteTopic,
    "send-record": records.SendRecord,
    "send-again": records.SendAgain,
    "reset-group": groups.ResetGroup,
    "retry-task": queues.RetryTask,
    "remove-task": queues.RemoveTask,
    "revive-letters": queues.ReviveDeadLetters,
    "remove-letters": queues.RemoveDeadLetters,
    "add-user": access.AddUser,
    "set-password": access.SetPassword,
    "remove-user": access.RemoveUser,
    "add-permission": access.AddPermission,
    "remove-permission": access.RemovePermission,
    "set-quota": access.SetQuota,
    "remove-quota": access.RemoveQuota,
    "abort-transaction": transactions.AbortTransaction,
}


@routes.post(PLAN_PATH_PREFIX + "{action}")
async def plan(request: web.Request) -> web.Response:
    """Return the plan (preview) of the action in the request body.

    This endpoint changes nothing. It uses POST only because an action can be too large for a URL.
    """
    name = request.match_info["action"]
    if name not in ACTIONS:
        raise ConfigError(f"unknown action {name[:40]!r}")
    action = await decode_body(request, ACTIONS[name])
    site = request.app[SITE]
    with _advice_in_message():
        planned = await action.plan(site)
    can_confirm = site.may_write and not planned.obstacle
    seal = request.app[PLANS].add(action, planned) if can_confirm else ""
    return json_response({"plan": planned.shown(), "seal": seal})


@routes.post("/api/do/{action}")
async def run(request: web.Request) -> web.Response:
    """Apply the plan that the query parameter ``seal`` identifies.

    The parameter ``typed`` is the name that the user typed as confirmation, and the body is a Confirmation.
    """
    confirmation = await decode_body(request, Confirmation)
    query = request.query
    try:
        with _advice_in_message():
            said = await request.app[PLANS].confirm(
                query.get("seal", ""), query.get("typed", ""), confirmation
            )
    except OutcomeUnknown as error:
        return json_response({"error": "OutcomeUnknown", "message": str(error)}, _STATUS_OUTCOME_UNKNOWN)
    return json_response({"said": said})


@contextmanager
def _advice_in_message() -> Iterator[None]:
    """Append an error's hint to its message if it names a command. Other hints are meant for programs."""
    try:
        yield
    except RaftlogError as error:
        if "`raftlog " in error.details.get("hint", "") and error.hint not in error.message:
            error.message = f"{error.message}: {error.hint}"
        raise
