"""The fixtures for stores and delivery folders."""

from tests.helpers.storage_fixtures import *  # noqa: F403
