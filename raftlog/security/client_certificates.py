"""Remembers when the certificates of a broker's clients expire, so that the health check can warn of it."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

REMEMBERED_MS: Final = 8 * 86_400_000
"""A client certificate still counts as in use for this long after its last connection has closed. Eight days
are enough to cover a job that runs weekly.
"""
CERTIFICATES_MAX: Final = 2_000
"""The number of certificates that a broker remembers. Beyond that, it forgets those that expire last."""
SHORT_LIFETIME: Final = timedelta(days=28)
"""The health check does not warn about the expiry of certificates whose total lifetime is shorter than this.
Such certificates are renewed automatically, and would trigger the warning for most of their lifetime.
"""
_USER_CHARS_MAX: Final = 200


@dataclass(slots=True)
class _Use:
    connections: int = 0
    closed_ms: int = 0

    def is_over(self, now_ms: int) -> bool:
        return not self.connections and now_ms - self.closed_ms > REMEMBERED_MS


class ClientCertificates:
    """The certificates that clients have presented to one broker since it started."""

    def __init__(self) -> None:
        self._uses: dict[tuple[str, int], _Use] = {}
        """Maps each certificate's (user, expiry time) to its number of open connections and the time when a
        connection last closed.
        """

    def note_connection(self, user: str, certificate: bytes) -> Callable[[int], None]:
        """Note that a connection has presented a DER-encoded certificate, which TLS has verified.

        Returns:
            The function to call when the connection has closed, with the time on a monotonic clock.
        """
        from cryptography import x509

        parsed = x509.load_der_x509_certificate(certificate)
        use = _Use()
        if parsed.not_valid_after_utc - parsed.not_valid_before_utc >= SHORT_LIFETIME:
            expires_ms = int(parsed.not_valid_after_utc.timestamp() * 1000)
            use = self._uses.setdefault((user[:_USER_CHARS_MAX], expires_ms), use)
            if len(self._uses) > CERTIFICATES_MAX:
                last_to_expire = max(self._uses, key=_expiry_of)
                del self._uses[last_to_expire]
        use.connections += 1

        def closed(now_ms: int) -> None:
            use.connections -= 1
            use.closed_ms = now_ms

        return closed

    def in_use(self, now_ms: int) -> list[tuple[str, int, bool]]:
        """Return a (user, expiry time, has an open connection) tuple for each recently used certificate."""
        self._uses = {key: use for key, use in self._uses.items() if not use.is_over(now_ms)}
        return [(user, expires_ms, use.connections > 0) for (user, expires_ms), use in self._uses.items()]


def _expiry_of(key: tuple[str, int]) -> int:
    _, expires_ms = key
    return expires_ms
