"""Tests in a real browser that the picture of a pipeline stays readable, whatever its shape."""

from random import Random
from unittest.mock import patch

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

import raftlog
from raftlog.client.admin.stages import StageRow
from raftlog.console.flow import Node
from raftlog.testing import LocalCluster

pytestmark = pytest.mark.slow

FAULTS = """
const boxes = [...document.querySelectorAll(".canvas > div")]
  .map((each) => [each, each.getBoundingClientRect()]);
const canvas = document.querySelector(".canvas").getBoundingClientRect();
const faults = new Set();
for (const [box, at] of boxes) {
  if (box.scrollHeight > box.clientHeight + 2) faults.add(`${box.key} is too small`);
  if (!(at.top >= canvas.top - 1 && at.bottom <= canvas.bottom + 1)) faults.add(`${box.key} is cut off`);
  for (const [other, to] of boxes) {
    const isApart = at.right <= to.left || to.right <= at.left || at.bottom <= to.top || to.bottom <= at.top;
    if (box !== other && !isApart) faults.add(`${box.key} overlaps ${other.key}`);
  }
}
const sides = ["left", "top", "width", "height"];
const places = boxes.map(([box]) => [box.key, ...sides.map((name) => parseFloat(box.style[name]))]);
for (const path of document.querySelectorAll(".canvas path")) {
  for (let along = 0, length = path.getTotalLength(); along < length; along += 15) {
    const { x, y } = path.getPointAtLength(along);
    for (const [key, left, top, width, height] of places) {
      const isInside = x > left + 1 && x < left + width - 1 && y > top && y < top + height;
      if (isInside) faults.add(`an edge crosses ${key}`);
    }
  }
}
return [...faults];
"""


def node(name, reads, sink=None, dead=None, state="working", is_in_chain=True):
    row = StageRow(name, reads, sink, 5, False, state, "model", 1, 9.0, 9.0, 0.3, call_s=0.03, batch_size=8.0)
    writes = [*filter(None, [sink]), *(dead or {})]
    return Node("processor", row, name, reads, writes, dead or {}, {}, is_in_chain)


@pytest.fixture(scope="module")
def console():
    with LocalCluster() as cluster:
        cluster.log.create_topic("orders")
        cluster.log.commit_offsets("own", {("orders", 0): 0})
        with raftlog.console(cluster.log) as console:
            yield console


@pytest.fixture
def draw(pages, console):
    """Provide a function that draws nodes on the page of the group "own", and returns the visible titles."""
    with patch("raftlog.console.groups.describe_flow") as describe_flow:

        def draw(nodes, slowest=None):
            describe_flow.return_value = {"pipeline": "own", "slowest": slowest, "nodes": nodes}
            pages.open(console, "/group?name=own", "this pipeline")
            assert pages.driver.execute_script(FAULTS) == []
            return pages.texts(".pipeline .title")

        yield draw
        pages.driver.get("about:blank")


def test_fifty_readers_are_folded_except_for_those_in_trouble(pages, draw):
    readers = [node(f"reader-{number:02}", ["scores"], f"out-{number}") for number in range(48)]
    readers += [node("slow", ["scores"]), node("stuck", ["scores"], state="stuck")]
    titles = draw([node("own", ["orders"], "scores"), *readers], "slow")
    assert sorted(titles) == ["own", "reader-00", "reader-01", "slow", "stuck"]
    pages.press("46 more readers\nshow")
    pages.until(lambda: len(pages.texts(".pipeline .title")) == 51)
    assert pages.driver.execute_script(FAULTS) == []
    is_in_view = "const at = arguments[0].getBoundingClientRect(); return at.top >= 0 && at.top < innerHeight"
    pages.until(lambda: pages.driver.execute_script(is_in_view, pages.find(".own")))
    pages.find(".flow button", "Fold again").click()
    pages.wait_for("46 more readers", ".pipeline")


def test_a_long_chain_is_folded_but_never_before_the_stage_that_holds_it_back(pages, draw):
    chain = [node("own" if at == 10 else f"step-{at}", [f"t{at}"], f"t{at + 1}") for at in range(20)]
    titles = draw(chain, "step-3")
    assert (titles[0], titles[-1]) == ("step-3", "step-14")
    assert pages.texts(".fold strong") == ["1 more writer", "1 more reader"]
    middle = "const at = arguments[0].getBoundingClientRect(); return at.left + at.width / 2"
    own, view = (pages.driver.execute_script(middle, pages.find(each)) for each in (".own", ".pipeline"))
    assert own == pytest.approx(view, abs=50), "the page's own stage is scrolled into view"


def test_a_cycle_leads_back_below_the_boxes(pages, draw):
    cycle = [node("own", ["orders"], "drafts", {"orders.dead": 2}), node("critic", ["drafts"], "orders")]
    assert draw([*cycle, node("repair", ["orders.dead"], "orders")])[0] == "own"
    assert (len(pages.texts(".canvas path")), len(pages.texts(".canvas path.rejects"))) == (7, 1)


@pytest.mark.parametrize("seed", range(12))
def test_no_boxes_overlap_and_no_edge_crosses_a_box(draw, seed):
    random = Random(seed)
    topics = [f"topic-{number}" for number in range(random.randrange(2, 14))]
    names = ["own", *(f"group-{number}" for number in range(random.randrange(20)))]
    nodes = [
        node(name, random.sample(topics, random.choice((1, 1, 2))), random.choice([None, *topics]))
        for name in names
    ]
    assert "own" in draw(nodes)


def test_a_failing_stage_has_its_traceback_and_its_dead_letters(pages):
    def classify(record):
        if record.value == b"bad":
            raise ValueError("<b>no items</b>")
        return raftlog.Output(record.value, b"k")

    with LocalCluster() as cluster, raftlog.console(cluster.log) as console:
        log = cluster.log
        log.create_topic("orders")
        with log.producer() as producer:
            producer.send_batch("orders", [b"1", b"bad", b"3"])
        source = raftlog.regroup("orders", classify)
        log.process(source, None, "own", lambda _: None, until="end", dead_letter_on=ValueError).wait()
        pages.open(console, "/group?name=own", "ValueError: <b>no items</b>")
        assert pages.find(".canvas > div", "1 dead letter").text.startswith("classify")
        pages.find(".traceback summary").click()
        pages.wait_for(f"{__file__}:{classify.__code__.co_firstlineno + 2} in classify", ".traceback")
        assert "raise ValueError" not in pages.text()
        pages.find(".pipeline a", "classify").click()
        pages.wait_for("raftlog.stage.own.orders", "h1")
        pages.driver.get("about:blank")
