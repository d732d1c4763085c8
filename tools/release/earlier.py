"""Lists the previous releases. The tests of upgrades and the benchmarks start from the latest."""

from typing import Final

RELEASES: Final = {
    "0.1.0": "a711ed59",
    "1.0.0": "e9b9f508",
    "1.1.0": "96d80f66",
    "1.2.0": "f24dd41e",
    "1.3.0": "e0477aed",
    "1.4.0": "971c611d",
    "1.5.0": "93b51c65",
    "1.6.0": "08733bf7",
    "1.7.0": "e6a8370d",
    "1.8.0": "c23a1a5e",
    "1.9.0": "97e64816",
}
"""Maps each released version to its commit or tag, oldest first."""
LAST_RELEASE: Final = list(RELEASES.values())[-1]
