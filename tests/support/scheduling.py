"""A pytest plugin that decides which tests share a worker of xdist, and in which order the files run."""

import random
from collections import defaultdict

import pytest

_BROWSER = "tests/browser/"


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    from xdist.scheduler import LoadFileScheduling  # the environments of some soaks have no xdist

    class SharedFixtures(LoadFileScheduling):
        """The tests of a file share servers and kernels, and all browser tests share one JupyterLab."""

        def _split_scope(self, nodeid):
            return _BROWSER if nodeid.startswith(_BROWSER) else super()._split_scope(nodeid)

    return SharedFixtures(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let each worker import the files in another order, so that it finds the bytecode that the others have cached."""
    report = yield
    if isinstance(collector, pytest.Directory) and hasattr(collector.config, "workerinput"):
        random.Random(collector.config.workerinput["workerid"]).shuffle(report.result)
    return report


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Give the workers a common order, in which they keep the cores busy until the end.

    Each folder is spread over the run, so that tests that wait overlap with tests that compute. The last fifth has only
    the short files of `unit` and `live`, so that no worker is left running a long one alone.
    """
    if not hasattr(config, "workerinput"):
        return
    folders = defaultdict(list)
    for path in sorted({item.path for item in items}):
        folders[path.relative_to(config.rootpath).parts[1]].append(path)
    start = {
        path: number / len(paths) * (1.0 if folder in ("unit", "live") else 0.8)
        for folder, paths in folders.items()
        for number, path in enumerate(paths)
    }
    items.sort(key=lambda item: (start[item.path], item.path))
