"""Finds the *pane* of a time, which is the range of tumbling or hopping windows in which its records
count.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from math import gcd
from typing import Any, Final, NamedTuple

from raftlog.processing.aggregates.blocks import groups_of
from raftlog.processing.event_time.window_bounds import bounds_at
from raftlog.util.lazy_numpy import np

type Span = tuple[int, int]
"""The end and the start of a window, in the order in which windows close. An end does not identify a window,
because two hopping windows share one when the clocks go forward.
"""

_ZONE_GRAIN_MS: Final = 30_000
"""Since 1970, the offsets of all time zones, and the times at which they change, are multiples of this."""


class Pane(NamedTuple):
    """The last and the first of some consecutive windows. Panes sort in the order in which they expire."""

    last: Span
    first: Span

    def includes(self, window: Span) -> bool:
        """Return whether the pane's records count in this window."""
        return self.first <= window <= self.last


class Grid(NamedTuple):
    """The arguments that decide the bounds of windows."""

    size_ms: int
    step_ms: int
    offset_ms: int
    zone: str | None

    def __str__(self) -> str:
        text = f"tumbling(size={self.size_ms}ms"
        if not self.is_tumbling:
            text = f"hopping(size={self.size_ms}ms, step={self.step_ms}ms"
        if self.offset_ms:
            text += f", offset={self.offset_ms}ms"
        return text + (")" if self.zone is None else f", timezone={self.zone})")

    @classmethod
    def parse(cls, text: str) -> Grid:
        """Return the grid with this ``str``."""
        given = dict(re.findall(r"(\w+)=([^,)]+)", text))
        spans = given["size"], given.get("step", given["size"]), given.get("offset", "0")
        size_ms, step_ms, offset_ms = (int(span.removesuffix("ms")) for span in spans)
        return cls(size_ms, step_ms, offset_ms, given.get("timezone"))

    @property
    def is_tumbling(self) -> bool:
        """Whether each time belongs to only one window."""
        return self.size_ms == self.step_ms

    @property
    def grain_ms(self) -> int:
        """All times within one multiple of this span belong to the same windows."""
        return gcd(self.size_ms, self.step_ms, self.offset_ms, 0 if self.zone is None else _ZONE_GRAIN_MS)

    def pane_at(self, at: int) -> Pane:
        """Return the pane of all windows that contain this time."""
        size, step, offset, zone = self
        if zone is not None:
            windows = _local_windows(self, at - at % self.grain_ms)
            return Pane(windows[-1], windows[0])
        last_start = at - (at - offset) % step
        first_end = at - (at - offset - size) % step + step
        return Pane((last_start + size, last_start), (first_end, first_end - size))

    def open_pane_at(self, at: int, watermark: int) -> Pane | None:
        """Return the pane of the open windows that contain this time, or None if all have closed."""
        pane = _pane_of_grain(self, at - at % self.grain_ms)
        if pane.first[0] > watermark:
            return pane
        return None if pane.last[0] <= watermark else Pane(pane.last, self.pane_at(watermark).first)

    def panes_of(self, times: Any) -> dict[Pane, Any]:
        """Return the panes of an array of times, each with the ascending array of its times' positions."""
        grain_ms = self.grain_ms
        grains: dict[Pane, list[Any]] = {}
        for grain, positions in groups_of(times // grain_ms):
            grains.setdefault(self.pane_at(grain * grain_ms), []).append(positions)
        return {pane: np.sort(np.concatenate(some)) if some[1:] else some[0] for pane, some in grains.items()}

    def after(self, window: Span) -> Span:
        """Return the window that closes next after this one."""
        end, start = window
        if self.zone is None:
            return end + self.step_ms, start + self.step_ms
        near = *_local_windows(self, end - self.grain_ms), *_local_windows(self, end)
        return min(other for other in near if other > window)

    def windows_in(self, pane: Pane) -> Iterator[Span]:
        """Yield the windows of a pane."""
        window = pane.first
        yield window
        while window < pane.last:
            yield (window := self.after(window))


_pane_of_grain = lru_cache(maxsize=64)(Grid.pane_at)


@lru_cache(maxsize=64)
def _local_windows(grid: Grid, at: int) -> list[Span]:
    return [(end, start) for start, end in bounds_at(at, *grid)]
