"""A cluster is restored from a copy that was made while the original archive was in use."""

import pytest

from tests.broker.archiving.archive_kit import Site, close_clusters  # noqa: F401


@pytest.mark.quick_cases("False")
@pytest.mark.usefixtures("close_clusters")
@pytest.mark.parametrize("chooses_older_cut", [False, True])
def test_a_cut_may_be_replicated_before_its_files(chooses_older_cut: bool) -> None:
    site = Site(3)

    def copy(folder: str) -> None:
        for name, content in list(site.store.objects.items()):
            if name.startswith(site.path(folder)):
                site.store.objects["b" + name.removeprefix("a")] = content

    site.create("orders")
    site.write("orders", range(5))
    complete = site.save()
    copy("")
    site.write("orders", range(5, 10))
    site.save()
    copy("cuts/")
    offsets = site.write("orders", range(10, 15))
    site.save()

    restored = site.next(url="sim://b")
    warnings = " ".join(restored.restore(complete.number if chooses_older_cut else None))
    assert ("left behind" if chooses_older_cut else "orders[0] from offset 5 on") in warnings
    assert restored.read("orders")[0] == [*range(5)]
    assert restored.write("orders", [15])[0] > offsets[-1]
