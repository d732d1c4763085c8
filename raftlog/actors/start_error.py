"""Why a broker is not running, in the form in which the metadata actor sends that to clients of any
release.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_FAILED_AGAIN: Final = " (the previous attempt failed too)"
"""The suffix with which a broker's start error is sent from its second failure on."""


class StartError(NamedTuple):
    """The reason why a broker is not running. The actor's ``brokers`` method sends it as a string.

    Attributes:
        message: The error, or the step that a starting broker has reached.
        is_repeated: True from the broker's second failure on. A first attempt can fail merely because the
            broker's previous process has not released its folder yet.
        is_locked: True if another process uses the broker's folder. This is not sent to clients.
    """

    message: str
    is_repeated: bool = False
    is_locked: bool = False

    def __str__(self) -> str:
        """Return the string that clients of all releases expect."""
        return self.message + _FAILED_AGAIN if self.is_repeated else self.message

    @classmethod
    def decode(cls, text: str) -> StartError:
        """Parse a string of the actor's response."""
        return cls(text.removesuffix(_FAILED_AGAIN), is_repeated=text.endswith(_FAILED_AGAIN))
