"""pip installs exactly the checkout's files, whatever was built in the clone before."""

import pytest
from earlier_code import ROOT
from installations import CURRENT, Clone, Installation

from tools.release.checkout import version
from tools.release.earlier import LAST_RELEASE, RELEASES


@pytest.mark.slow
def test_an_upgrade_removes_stale_modules_and_a_rollback_brings_none_back(tmp_path):
    clone, user = Clone(tmp_path / "clone"), Installation(tmp_path / "environment")
    user.install(clone, RELEASES["1.2.0"])
    # Release 1.3.0 also installs the modules that the build of 1.2.0 has left in the clone.
    with pytest.raises(AssertionError):
        user.install(clone, RELEASES["1.3.0"])
    assert (user.packages / "raftlog/client/log.py").exists()

    user.install(clone, CURRENT)
    assert (clone.folder / "raftlog.egg-info").exists()
    assert clone.run(user.python, "-c", "import raftlog; print(raftlog.__version__)").strip() == version()

    user.install(clone, LAST_RELEASE)
    assert "$ rm -rf build\n" in (ROOT / "changelog/1.4.0.md").read_text()
    clone.run("rm", "-rf", "build")
    user.install(clone, RELEASES["1.3.0"])
