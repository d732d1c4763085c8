"""Generates client programs from seeds, disturbs them, and checks that each keeps its promise."""

import argparse
import sys
from collections import Counter
from collections.abc import Sequence

from tests.programs.play import play
from tests.programs.shapes import EVENTS, draw, parse_trait


def main(given: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.programs", description=__doc__)
    parser.add_argument("--first", type=int, default=1, help="the first seed (1)")
    parser.add_argument("--count", type=int, default=200, help="the number of programs (200)")
    parser.add_argument("--blocking", action="store_true", help="use the blocking client, in real time")
    parser.add_argument("--event", choices=sorted(set(EVENTS)), help="let only this kind of event happen")
    parser.add_argument("--verbose", action="store_true", help="also print the programs without faults")
    parser.add_argument("traits", nargs="*", type=parse_trait, help="fixed traits, such as kind=orders")
    options = parser.parse_args(given)

    totals: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    for seed in range(options.first, options.first + options.count):
        case = draw(seed, **dict(options.traits))
        if options.event is not None:
            case = case._replace(events=[event._replace(name=options.event) for event in case.events])
        verdict = play(case, is_blocking=options.blocking)
        findings = [*verdict.faults, *(f"{excuse} (as documented)" for excuse in verdict.excuses)]
        totals.update(findings or ["exact"])
        totals["programs with faults"] += bool(verdict.faults)
        errors += verdict.errors
        if findings or options.verbose:
            print(f"{', '.join(findings) or 'exact'} | {case} | {dict(verdict.errors)}", flush=True)

    print(f"errors that the programs handled: {dict(errors)}")
    print(f"{options.count} programs: {dict(totals)}")
    return int(totals["programs with faults"] > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
