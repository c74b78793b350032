"""The settings of the build."""

import tomllib
from pathlib import Path

import ringgossip


def test_each_release_has_its_own_build_folder() -> None:
    settings = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())
    assert settings["tool"]["distutils"]["build"]["build-base"] == f"build/{ringgossip.__version__}"


def test_editable_install_puts_the_clone_on_the_path() -> None:
    """setuptools does so only for this `package-dir`. Its import hook loses to a namespace package."""
    settings = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())
    assert settings["tool"]["setuptools"]["package-dir"] == {"": "."}
