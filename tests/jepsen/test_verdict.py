"""Tests which Jepsen runs count as passed."""

import json
import re
from pathlib import Path

import msgspec
import pytest

from tests.jepsen.verdict import PLANTED, RECORDS_MIN, Outcome, read, write

GOOD = {
    "valid": "true",
    "ok": 4000,
    "failed": 7,
    "unknown": 2,
    "records": [1200, RECORDS_MIN],
    "anomalies": {},
    "allowed": {"int-send-skip": 3},
    "found": sorted(PLANTED),
}
FAULTS = {"kill": 2}


def verdict(**changed):
    return read(json.dumps(GOOD | changed))


def test_a_valid_history_passes(capsys):
    assert write(Outcome(verdict(), FAULTS, [])) == 0
    said = capsys.readouterr().out
    assert "4,000 succeeded, 7 failed, 2 unknown" in said
    assert "3 x int-send-skip" in said
    assert said.endswith("\nvalid\n")


@pytest.mark.parametrize(
    ("outcome", "says"),
    [
        (
            Outcome(verdict(valid="false", anomalies={"lost-write": 2}, found=[]), FAULTS, []),
            "2 x lost-write",
        ),
        (Outcome(verdict(valid="unknown", found=[]), FAULTS, []), "valid: unknown"),
        (Outcome(verdict(records=[0, 0]), FAULTS, []), "too little succeeded"),
        (Outcome(verdict(records=[9000, RECORDS_MIN - 1]), FAULTS, []), "too little succeeded"),
        (Outcome(verdict(found=sorted(PLANTED - {"G1a"})), FAULTS, []), "what was planted: G1a"),
        (Outcome(verdict(), {}, []), "no fault came"),
        (Outcome(verdict(), FAULTS, ["a broker has failed"]), "a broker has failed"),
        (Outcome(None, FAULTS, []), "there is no verdict"),
    ],
)
def test_invalid_or_inconclusive_runs_do_not_pass(outcome, says, capsys):
    assert write(outcome) == 1
    [line] = capsys.readouterr().out.partition("WRONG:\n")[2].splitlines()
    assert says in line


@pytest.mark.parametrize("text", ["", "{}", json.dumps(GOOD)[:-9], json.dumps(GOOD | {"valid": None})])
def test_malformed_verdict_is_an_error(text):
    with pytest.raises(msgspec.DecodeError):
        read(text)


def test_every_planted_anomaly_must_be_detected():
    source = (Path(__file__).parent / "judge" / "planted.clj").read_text()
    planted = source[source.index("(defn- falsified") : source.index("(defn found")]
    assert set(re.findall(r"^    [{ ]:([\w-]+) ", planted, re.MULTILINE)) == PLANTED
