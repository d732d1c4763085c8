"""Puts the outcome of a deploy into words, for the commands and for ``DeployFailed``."""

from typing import NamedTuple

from raftlog.deployment.status import DeploymentStatus, DeployPoint, DeployTicket, VersionStatus
from raftlog.deployment.wording import version_note
from raftlog.errors import DeployFailed
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.util.commands import shell_command


class DeployOutcome(NamedTuple):
    """How a deploy or a rollback has ended."""

    status: DeploymentStatus
    version: int
    has_failed: bool
    sentences: list[str]

    def check(self) -> None:
        """Raise DeployFailed if the version has failed."""
        if self.has_failed:
            name = self.status.name
            raise DeployFailed(f"{name}: {'; '.join(self.sentences)}", deployment=name, version=self.version)


def outcome_of(
    status: DeploymentStatus, ticket: DeployTicket, stop_first: bool, cluster: str = "default"
) -> DeployOutcome | None:
    """Return the outcome of a deploy, or None if it is still in progress.

    ``ticket`` is the supervisor's response to the request. It names the version, and the restore point that
    was taken before the deploy, if there is one.
    """
    number = ticket.version
    point = ticket.point or DeployPoint("", (), "")
    version = next((stored for stored in status.versions if stored.number == number), None)
    if version is None:
        return DeployOutcome(
            status, number, has_failed=True, sentences=[f"version {number} was replaced by later deploys"]
        )
    if version.outcome == "deploying":
        return None

    if version.outcome == "failed":
        sentences = [version_note(version)]
        # Say nothing about the current version if a later deploy is in progress.
        if status.new_version is None:
            # A failed version stays current if it may have changed state, and the user is then told how to go
            # back. Otherwise the old version is current again.
            if status.version == number:
                sentences += _way_back(status, point, stop_first, cluster)
            elif status.version is not None:
                sentences.append(_fate_of_old_version(status, stop_first or version.has_opened_gate))
        return DeployOutcome(status, number, has_failed=True, sentences=sentences)
    return DeployOutcome(
        status, number, has_failed=False, sentences=_success_sentences(status, ticket, version, point)
    )


def _success_sentences(
    status: DeploymentStatus, ticket: DeployTicket, version: VersionStatus, point: DeployPoint
) -> list[str]:
    """Return the sentences that describe a deploy that has not failed."""
    number = version.number
    sentences = [] if ticket.is_changed else ["nothing has changed"]
    if point.name:
        sentences.append(f"the restore point from before version {number} is {point.name}")
    if status.state in ("paused", "held"):
        sentences.append(
            f"version {number} is stored, and starts when you resume the {status.state} deployment"
        )
    else:
        sentences.append(_current_state(status))
    # For a version that has not failed, ``error`` holds a warning.
    if ticket.is_changed and version.error:
        sentences.append(version.error)
    return sentences


def _way_back(status: DeploymentStatus, point: DeployPoint, stop_first: bool, cluster: str) -> list[str]:
    """Return the sentences that tell the user how to go back from a version that has failed but stays
    current.

    A rollback restores only the code. If a restore point was taken before the deploy, its groups can be
    rewound too.
    """
    stays = f"version {status.version} stays current, because it may have changed state"
    if (earlier := status.rollback_version) is None:
        return [stays]

    command = shell_command(
        "raftlog deployments rollback", status.name, to=earlier, stop_first=stop_first, cluster=cluster
    )
    sentences = [stays, f"to go back to version {earlier}, run {command}"]
    if point.groups:
        steps = [
            shell_command("raftlog deployments pause", status.name, cluster=cluster),
            *(
                shell_command("raftlog groups rewind", group, to_point=point.name, cluster=cluster)
                for group in point.groups
            ),
            command,
            shell_command("raftlog deployments resume", status.name, cluster=cluster),
        ]
        sentences.append(f"to take its state and offsets back as well, instead run {', then '.join(steps)}")
        sentences.append(REPLAY_EFFECTS)
    return sentences


def _current_state(status: DeploymentStatus) -> str:
    phrases = {"failed": "has failed", "deleting": "is being deleted", "deploying": "is being replaced"}
    return f"version {status.version} {phrases.get(status.state, f'is {status.state}')}"


def _fate_of_old_version(status: DeploymentStatus, was_stopped: bool) -> str:
    if status.state == "running":
        return f"version {status.version} is {'running again' if was_stopped else 'still running'}"
    if status.state == "starting" and was_stopped:
        return f"version {status.version} is starting again"
    return _current_state(status)
