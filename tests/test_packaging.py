"""The settings of the build."""

import tomllib
from pathlib import Path

import ringgossip


def test_each_release_has_its_own_build_folder() -> None:
    settings = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())
    assert settings["tool"]["distutils"]["build"]["build-base"] == f"build/{ringgossip.__version__}"
