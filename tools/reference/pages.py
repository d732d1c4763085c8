"""Assembles the reference pages, and finds the files of the manual that are out of date."""

from pathlib import Path
from typing import Final

from tools import manual
from tools.reference import (
    commands,
    environment,
    errors,
    figures,
    kafka,
    limits,
    metrics,
    permissions,
    settings,
)

COMMAND: Final = "python -m tools.reference"


def reference() -> dict[str, str]:
    """Return the Markdown of each generated page, by file name."""
    made = {
        "errors.md": errors.page(),
        "commands.md": commands.page(),
        "settings.md": settings.page(),
        "environment.md": environment.page(),
        "limits.md": limits.page(),
        "metrics.md": metrics.page(),
        "permissions.md": permissions.page(),
        "kafka.md": kafka.page(),
    }
    return {name: f"{text.rstrip()}\n\n{manual.GENERATED_NOTE}\n" for name, text in made.items()}


def stale() -> dict[Path, str | None]:
    """Return the new text of each file that is out of date. The text is None if the file should be
    deleted.
    """
    wanted: dict[Path, str | None] = dict.fromkeys(filter(manual.is_generated, manual.pages()))
    wanted |= {manual.REFERENCE / name: text for name, text in reference().items()}
    for page in manual.hand_written():
        try:
            wanted[page] = figures.update_figures(manual.read(page))
        except figures.WrongFigure as error:
            raise figures.WrongFigure(f"{manual.name_of(page)}: {error}") from None
    return {page: text for page, text in wanted.items() if not page.exists() or manual.read(page) != text}
