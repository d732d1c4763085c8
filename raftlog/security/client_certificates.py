"""Remembers when the certificates of a broker's clients expire, so that the health check can warn of it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

REMEMBERED_MS: Final = 8 * 86_400_000
"""For how long a certificate counts as in use after its last connection. This covers a weekly job."""
CERTIFICATES_MAX: Final = 2_000
"""The number of certificates that a broker remembers. Beyond that, it forgets those that expire last."""
SHORT_LIFETIME: Final = timedelta(days=28)
"""A certificate with a shorter lifetime is ignored. Such certificates are renewed automatically, and would be
about to expire for most of their life.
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
        """The use of each certificate, by user and expiry time."""

    def note_connection(self, user: str, certificate: bytes) -> Callable[[int], None]:
        """Note that a connection has presented a DER-encoded certificate, which TLS has verified.

        Returns:
            The function to call when the connection has closed, with the time on a monotonic clock.
        """
        from cryptography import x509

        parsed, use = x509.load_der_x509_certificate(certificate), _Use()
        if parsed.not_valid_after_utc - parsed.not_valid_before_utc >= SHORT_LIFETIME:
            expires_ms = int(parsed.not_valid_after_utc.timestamp() * 1000)
            use = self._uses.setdefault((user[:_USER_CHARS_MAX], expires_ms), use)
            if len(self._uses) > CERTIFICATES_MAX:
                del self._uses[max(self._uses, key=lambda key: key[1])]
        use.connections += 1

        def closed(now_ms: int) -> None:
            use.connections -= 1
            use.closed_ms = now_ms

        return closed

    def in_use(self, now_ms: int) -> list[tuple[str, int, bool]]:
        """Return the user and the expiry time of each certificate, and whether it has an open connection."""
        self._uses = {key: use for key, use in self._uses.items() if not use.is_over(now_ms)}
        return [(*key, use.connections > 0) for key, use in self._uses.items()]
