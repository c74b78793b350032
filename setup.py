"""Build in a fresh folder. All other settings are in pyproject.toml.

setuptools never cleans `build/`, and packs all that it finds there. After `git pull`, the packages of the
earlier release would be installed too, and would shadow modules of the same name.
"""

from tempfile import TemporaryDirectory

from setuptools import setup

with TemporaryDirectory(prefix="ringgossip-build-") as folder:
    setup(options={"build": {"build_base": folder}})
