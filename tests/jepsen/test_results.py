"""Tests that the results of an invalid history are short enough for Jepsen to print, and keep their counts.

If the results are too long, the run times out while Jepsen prints them, and is reported as stuck.
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.jepsen import jars
from tests.jepsen.verdict import read
from tests.jepsen.workload import JAVA

pytestmark = pytest.mark.slow

CLOJURE = ("clojure:1.12.0", "spec.alpha:0.5.238", "core.specs.alpha:0.4.74")
"""The version of Clojure that Jepsen 0.3.7 uses, and its dependencies. All are on Maven Central."""
PRINTED_BYTES_MAX = 10_000

SHORTEN_RESULTS = """
(require '[judge.results :as results])
(defrecord Op [index f value])
(let [poll    (->Op 7 :poll [[:poll {0 (for [i (range 256)] [i i])}]])
      others  {:valid?          false
               :bad-error-types [:G1a :G1c :unseen]
               :unseen          {:unseen (into (sorted-map) (zipmap (range 20) (repeat 2)))}}
      results (results/shorten
                (assoc others
                       :G1a {:count 806, :errs (for [i (range 806)] {:key 0, :value i, :reader poll})}
                       :G1c {:count 1, :errs [{:cycle (repeat 20 poll)}]}))]
  (prn (count (pr-str results)))
  (prn (results/counts results (:bad-error-types results)))
  (prn (first (:errs (:G1a results))))
  (prn (= others (dissoc results :G1a :G1c))))
"""

CHECK_ABORTED_READS = """
(require 'judge.run '[jepsen.checker :as checker] '[jepsen.history :as history])
;; The first send succeeds. Otherwise Jepsen would also count all polled records as :unseen.
(let [sends   (for [i (range 201), type [:invoke (if (zero? i) :ok :fail)]]
                {:process 0, :type type, :f :send, :value [[:send 0 (if (= :ok type) [i i] i)]]})
      polled  {0 (mapv #(vector % %) (range 201))}
      poll    [{:process 1, :type :invoke, :f :poll, :value [[:poll]]}
               {:process 1, :type :ok, :f :poll, :value [[:poll polled]]}]
      history (history/history (vec (map-indexed #(assoc %2 :time %1) (concat sends poll))))
      test    (assoc (#'judge.run/describe-test {"rate" 1}) :start-time "now", :history history)
      _       (#'judge.run/draw-no-plots!)
      results (checker/check (:checker test) test history {})]
  (spit "results" (pr-str results))
  (spit "verdict" (#'judge.run/json (#'judge.run/verdict (assoc test :results results))))
  (System/exit 0))
"""


def run_clojure(program: str, jar_folder: Path, folder: Path) -> str:
    classes = os.pathsep.join([str(Path(__file__).parent), str(jar_folder / "*")])
    command = [*JAVA, "-cp", classes, "clojure.main", "--report", "stderr", "-"]
    done = subprocess.run(command, input=program, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.skipif(shutil.which("mvn") is None, reason="needs Maven to download Clojure")
def test_shortened_results_keep_counts_and_examples(tmp_path):
    for artifact in CLOJURE:
        options = [f"-Dartifact=org.clojure:{artifact}", f"-DoutputDirectory={tmp_path}"]
        subprocess.run(["mvn", "-B", "-q", "dependency:copy", *options], cwd=tmp_path, check=True)
    size, counts, example, others_unchanged = run_clojure(SHORTEN_RESULTS, tmp_path, tmp_path).splitlines()
    assert int(size) < PRINTED_BYTES_MAX
    assert counts == "{:G1a 806, :G1c 1, :unseen 40}"
    assert example == "{:key 0, :value 0, :reader {:index 7, :f :poll}}"
    assert others_unchanged == "true"


@pytest.mark.skipif(not jars.cache().exists(), reason="needs Jepsen: run `python -m tests.jepsen --prepare`")
def test_many_aborted_reads_give_an_invalid_verdict_and_short_results(tmp_path):
    run_clojure(CHECK_ABORTED_READS, jars.cache(), tmp_path)
    verdict = read((tmp_path / "verdict").read_text())
    assert (verdict.valid, verdict.anomalies) == ("false", {"G1a": 200})
    assert (tmp_path / "results").stat().st_size < PRINTED_BYTES_MAX
