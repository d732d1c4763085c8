"""Authorizes clients, using the users, ACLs and security settings in the metadata.

A restarted broker has stale metadata at first: it may lack the newest ACLs, or still list users that were
deleted. It therefore makes no decision until it has caught up, and tells untrusted clients to retry. Clients
that know the cluster secret, such as other brokers, need no authorization.
"""

from collections.abc import Callable, Mapping
from typing import Final

from raftlog.errors import Busy, PermissionDenied
from raftlog.model.pipeline_layout import find_namesakes, pipeline_of_stage_topic
from raftlog.security.acls import CLUSTER_NAME, Authorizer, Operation, Resource
from raftlog.security.audit import Audit
from raftlog.security.settings import SecurityConfig
from raftlog.security.users import ANONYMOUS, Client, User
from raftlog.state.metadata import MetadataState


class AccessControl:
    """Enforces the current access rules on one broker. A metadata change takes effect with the next check.

    Args:
        get_image: Returns the applied metadata.
        requires_login: Reject anonymous clients even if the metadata allows them.

    Attributes:
        audit: The audit log, which records denied requests.
        is_current: True once the metadata includes everything that this broker had applied before it
            restarted. Until then, every check raises Busy.
    """

    def __init__(self, get_image: Callable[[], MetadataState], *, requires_login: bool = False) -> None:
        self.audit: Final = Audit()
        self.is_current = False
        self._get_image: Final = get_image
        self._requires_login: Final = requires_login
        self._revision = -1
        self._settings = SecurityConfig()
        self._authorizer = Authorizer()
        self._namesakes: tuple[int, dict[str, list[str]]] = -1, {}
        """An index of the metadata log, and the result of ``find_namesakes`` at that index."""

    @property
    def settings(self) -> SecurityConfig:
        """The cluster's security settings."""
        self._refresh()
        return self._settings

    @property
    def users(self) -> Mapping[str, User]:
        """The users that have passwords, by name."""
        self._refresh()
        return self._get_image().users

    @property
    def revision(self) -> int:
        """A number that changes whenever the security settings, users, ACLs or quotas change."""
        self._refresh()
        return self._get_image().access_revision

    def must_log_in(self, client: Client) -> bool:
        """Return True if the client has not logged in and the cluster or this broker requires a login."""
        return client.principal == ANONYMOUS and (self._requires_login or self.settings.login == "required")

    def is_unrestricted(self, client: Client) -> bool:
        """Return True if the client may do everything, so that the caller can skip individual checks."""
        self._refresh()
        return self._authorizer.is_unrestricted(client)

    def allows(
        self, client: Client, operation: Operation, resource: Resource, name: str = CLUSTER_NAME
    ) -> bool:
        """Return True if the client may perform the operation. Nothing is written to the audit log.

        Use this to leave resources that the client may not see out of a response.
        """
        self._refresh()
        if not self._authorizer.allows(client, operation, resource, name):
            return False
        if operation is Operation.DESCRIBE:
            return not self._authorizer.hides(client, resource, name, self._find_namesakes)
        return True

    def _find_namesakes(self) -> dict[str, list[str]]:
        image = self._get_image()
        cached_at_index, namesakes = self._namesakes
        if cached_at_index != image.applied_index:
            namesakes = find_namesakes(image.topics)
            self._namesakes = image.applied_index, namesakes
        return namesakes

    def allows_on_any_resource(self, client: Client, operation: Operation, resource: Resource) -> bool:
        """Return True if the client may perform the operation on at least one resource of this type."""
        self._refresh()
        return self._authorizer.allows_on_any_resource(client, operation, resource)

    def refusal(
        self, client: Client, operation: Operation, resource: Resource, name: str = CLUSTER_NAME
    ) -> PermissionDenied | None:
        """Return the error if the operation is denied, or None if it is allowed. A denial is audited."""
        error = self.decide(client, operation, resource, name)
        if error is not None:
            self.note(client, error)
        return error

    def decide(
        self, client: Client, operation: Operation, resource: Resource, name: str = CLUSTER_NAME
    ) -> PermissionDenied | None:
        """Return the error if the operation is denied, or None if it is allowed, without auditing a denial.

        This is for callers that check several times before they respond. They call :meth:`note` for the
        denials that end up in the response.
        """
        if self.allows(client, operation, resource, name):
            return None
        return _permission_denied(client, operation, resource, name)

    def denial(
        self, client: Client, operation: Operation, resource: Resource, name: str = CLUSTER_NAME
    ) -> PermissionDenied:
        """Create the error for an operation that is known to be denied, and record it in the audit log."""
        error = _permission_denied(client, operation, resource, name)
        self.note(client, error)
        return error

    def note(self, client: Client, error: PermissionDenied) -> None:
        """Record in the audit log a denial that is being sent to the client."""
        details = error.details
        self.audit.refused(
            client, Operation[details["operation"]], Resource[details["resource"]], details["name"]
        )

    def check(
        self, client: Client, operation: Operation, resource: Resource, name: str = CLUSTER_NAME
    ) -> None:
        """Raise PermissionDenied if the client may not perform the operation on the resource."""
        refusal = self.refusal(client, operation, resource, name)
        if refusal is not None:
            raise refusal

    def _refresh(self) -> None:
        if not self.is_current:
            raise Busy("the broker is starting and has not loaded the current access rules yet; try again")

        image = self._get_image()
        if image.access_revision != self._revision:
            self._revision = image.access_revision
            known_names = SecurityConfig.model_fields  # a newer release may have stored unknown settings
            self._settings = SecurityConfig(
                **{name: value for name, value in image.security.items() if name in known_names}
            )
            self._authorizer = Authorizer(image.acls, self._settings.super_users)


def _permission_denied(
    client: Client, operation: Operation, resource: Resource, name: str
) -> PermissionDenied:
    """Create the error for a denied operation. For an internal topic of a pipeline, the message also says
    which permissions give access to it.
    """
    if resource is Resource.CLUSTER:
        target = "the cluster"
    else:
        target = f"{_RESOURCE_LABELS[resource]} {name!r}"
    if resource is Resource.TOPIC and (pipeline := pipeline_of_stage_topic(name)):
        target += (
            f", which is for users who have READ on group {pipeline!r} (an ACL for all groups does not "
            f"count) and WRITE on the transactional ids with the prefix {pipeline + '-'!r}"
        )

    return PermissionDenied(
        f"{client.principal} may not {operation.name} {target}",
        principal=client.principal,
        operation=operation.name,
        resource=resource.name,
        name=name,
    )


_RESOURCE_LABELS: Final = {
    Resource.TOPIC: "topic",
    Resource.GROUP: "group",
    Resource.TRANSACTIONAL_ID: "transactional id",
    Resource.USER: "user",
}
