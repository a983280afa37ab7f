"""The pictures are taken with the fixtures of the browser tests."""

from browser.conftest import *  # noqa: F403 - pytest finds a fixture by its name in this module
