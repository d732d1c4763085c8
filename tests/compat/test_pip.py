"""pip installs exactly the checkout's files, whatever was built in the clone before."""

import pytest
from installations import CURRENT, Clone, Installation

from tools.release.checkout import version
from tools.release.earlier import LAST_RELEASE


@pytest.mark.slow
def test_an_upgrade_leaves_no_module_of_the_last_release(tmp_path):
    clone, user = Clone(tmp_path / "clone"), Installation(tmp_path / "environment")
    user.install(clone, LAST_RELEASE)
    user.install(clone, CURRENT)  # This compares the installed files with the checkout's.
    printed = clone.run(user.python, "-I", "-c", "import raftlog; print(raftlog.__version__)")
    assert printed.strip() == version()
