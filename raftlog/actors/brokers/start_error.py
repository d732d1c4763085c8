"""Why a broker is not running."""

from typing import NamedTuple


class StartError(NamedTuple):
    """The reason why a broker is not running.

    Attributes:
        message: The error, or the step that a starting broker has reached.
        is_repeated: True from the broker's second failure on. A first attempt can fail merely because the
            broker's previous process has not released its folder yet.
        is_locked: True if another process uses the broker's folder.
    """

    message: str
    is_repeated: bool = False
    is_locked: bool = False

    def __str__(self) -> str:
        return f"{self.message} (the previous attempt failed too)" if self.is_repeated else self.message
