"""The cluster's security settings.

They are part of the replicated metadata, so changes take effect immediately on every broker. Per-node
settings, such as certificate files, are in ``raftlog.config.BrokerConfig``.
"""

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeAlias
from urllib.parse import urlsplit

from pydantic import AfterValidator, BeforeValidator, Field

from raftlog.config import Settings
from raftlog.security.acl_syntax import check_principal
from raftlog.security.subjects import cached_principal_rules


def _principal(text: str) -> str:
    check_principal(text)
    return text


def _split_principals(value: Any) -> Any:
    """Split a string of principals at semicolons, which is how Kafka separates them."""
    return tuple(filter(None, value.split(";"))) if isinstance(value, str) else value


def _key_source(text: str) -> str:
    """Validate the source of the OAuth keys. Plain HTTP is allowed only for this machine, so that the keys
    cannot be changed in transit.
    """
    address = urlsplit(text)
    is_local = address.hostname in ("localhost", "127.0.0.1", "::1")
    if not (text.startswith("/") or address.scheme == "https" or (address.scheme == "http" and is_local)):
        raise ValueError("expected an https address, or the absolute path of a file")
    return text


def _requested_to_optional(value: Any) -> Any:
    """Accept "requested", which is Kafka's word for "optional"."""
    return "optional" if value == "requested" else value


def _rules(text: str) -> str:
    cached_principal_rules(text)
    return text


_Principal: TypeAlias = Annotated[str, AfterValidator(_principal)]


class SecurityConfig(Settings):
    """Settings that control who may connect to the brokers, and how. ``model_dump(exclude_unset=True)``
    returns the settings that were set explicitly.
    """

    kafka_names: ClassVar[Mapping[str, str]] = {
        "ssl.client.auth": "client_certificates",
        "ssl.principal.mapping.rules": "principal_rules",
    }

    tls: Literal["optional", "required"] = "optional"
    """Every port accepts TLS connections. With "required", the ports reject connections without TLS."""
    client_certificates: Annotated[
        Literal["none", "optional", "required"], BeforeValidator(_requested_to_optional)
    ] = "none"
    """Whether Kafka clients that connect with TLS must present a certificate. A client that presents one is
    authenticated as the user that the certificate names, and does not need to log in.
    """
    principal_rules: Annotated[str, AfterValidator(_rules)] = "DEFAULT"
    """The rules that map a client certificate's subject to a user name. As in Kafka, the first matching rule
    applies. ``RULE:^CN=(.*?),.*$/$1/,DEFAULT`` uses only the common name.
    """
    login: Literal["optional", "required"] = "optional"
    """With "required", every client that does not know the cluster's secret must log in as a user."""
    oauth_keys: Annotated[str, AfterValidator(_key_source)] | None = None
    """The location of the public keys that verify tokens (a JSON Web Key Set): an https URL, or a file on
    each broker's node. By default, token logins are disabled.
    """
    oauth_audience: str | None = None
    """The audience that tokens must name. If it is not set, only tokens without an audience are accepted,
    because an identity provider also signs tokens for other services.
    """
    oauth_issuer: str | None = None
    """The issuer that tokens must name. If it is not set, any token that is signed with one of the keys is
    accepted.
    """
    oauth_user_claim: Annotated[str, Field(min_length=1)] = "sub"
    """The claim in a token that names the user."""
    oauth_clock_skew_s: Annotated[float, Field(ge=0, le=600)] = 30.0
    """How much the clocks of the brokers and the token issuer may differ."""
    super_users: Annotated[tuple[_Principal, ...], BeforeValidator(_split_principals)] = ()
    """Principals that may do everything, such as "User:admin"."""

    @property
    def doubt(self) -> str | None:
        """A warning for the operator if some security settings are ineffective because they depend on another
        setting, or None if all are effective.
        """
        warnings = []
        if self.client_certificates == "required" and self.tls != "required":
            if self.login == "required":
                needed = "only needs to log in"
            else:
                needed = "needs neither certificate nor login"
            warnings.append(
                "client_certificates=required applies only to TLS connections, so a client that connects "
                f"without TLS {needed}: set tls=required, too"
            )

        if self.principal_rules != "DEFAULT" and self.client_certificates == "none":
            warnings.append(
                "principal_rules is set and client_certificates=none: no client is asked for a certificate"
            )

        warnings += self._oauth_warnings()
        return "; ".join(warnings) or None

    def _oauth_warnings(self) -> list[str]:
        """Return the warnings about settings for token logins that lack another setting."""
        warnings = []
        oauth_settings = [
            name
            for name in ("oauth_audience", "oauth_issuer", "oauth_user_claim")
            if getattr(self, name) != type(self).model_fields[name].default
        ]
        if self.oauth_keys is None and oauth_settings:
            warnings.append(f"{oauth_settings[0]} is set and oauth_keys is not: token logins are disabled")
        if self.oauth_keys is not None and self.oauth_audience is None:
            warnings.append("oauth_audience is not set: only tokens that name no audience are accepted")
        return warnings


def changed_settings(before: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cluster's security settings after applying changes to them.

    Args:
        before: the settings that are currently set explicitly.
        changes: the new values by setting name. None resets a setting to its default.

    Returns:
        The explicitly set settings after the change, in the form that the metadata stores.

    Raises:
        ConfigError: a setting is unknown, or its value is invalid.
    """
    named = SecurityConfig._names_of(changes)
    kept = {name: value for name, value in before.items() if name not in named}
    given = {name: value for name, value in changes.items() if value is not None}
    # Validate the changes alone first, which translates Kafka's names to those that ``kept`` uses.
    normalized = SecurityConfig.model_validate(given).model_dump(exclude_unset=True)
    after = SecurityConfig.model_validate(kept | normalized)
    return after.model_dump(exclude_unset=True, mode="json")
