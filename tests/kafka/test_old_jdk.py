"""The tests of old Java programs get exactly the JDK that they request, or fail."""

from pathlib import Path

import pytest

from tests.kafka import other_languages
from tests.kafka.other_languages import find_jdk


@pytest.fixture
def jdks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a folder with two JDKs, and with a runtime of Java 11 that has no compiler."""
    for name, version, program in [("a", "25.0.3", "javac"), ("b", "17.0.15", "javac"), ("c", "11", "java")]:
        (tmp_path / name / "bin").mkdir(parents=True)
        (tmp_path / name / "bin" / program).touch()
        (tmp_path / name / "release").write_text(f'IMPLEMENTOR="Debian"\nJAVA_VERSION="{version}"\n')
    monkeypatch.setattr(other_languages, "JDKS", tmp_path)
    for variable in ("JAVA11_HOME", "JAVA17_HOME"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path


def test_a_jdk_is_found_by_its_version(jdks: Path) -> None:
    assert find_jdk("17") == jdks / "b"


def test_a_missing_jdk_fails_the_test(jdks: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match=r"needs JDK 11.*set JAVA11_HOME"):
        find_jdk("11")


def test_only_the_folder_in_the_variable_is_used(jdks: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JAVA17_HOME", str(jdks / "a"))
    with pytest.raises(pytest.fail.Exception, match="needs JDK 17"):
        find_jdk("17")
    monkeypatch.setenv("JAVA17_HOME", str((jdks / "b").rename(jdks / "a" / "nested")))
    assert find_jdk("17") == jdks / "a" / "nested"
