"""Loading and unloading are idempotent, and do not affect runs."""

from __future__ import annotations

from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.notebook import magics
from agentbook.notebook.lazy_magics import NAMES

MAGICS = [
    "agentbook",
    "cancel",
    "chat",
    "compare",
    "crash",
    "followup",
    "fork",
    "graph",
    "journal",
    "resume",
    "runs",
    "steer",
    "timeline",
]


def there(kernel):
    return kernel.value(
        f"[name for name in {MAGICS} if not get_ipython().find_line_magic(name)] == {MAGICS}, "
        f"all(get_ipython().find_line_magic(name) for name in {MAGICS}), "
        "get_ipython().find_cell_magic('turn') is not None"
    )


def hooks(kernel):
    """Count the extension's hooks in the shell."""
    return kernel.value(
        "import sys\nfrom agentbook.notebook import input_transformers, tool_output\n"
        "from agentbook.book.reading.live_display import live_views\n"
        "(sum(each is input_transformers.await_magics for each in get_ipython().input_transformers_post),"
        " sum(hasattr(each, 'is_agentbook') for each in get_ipython().Completer.custom_matchers),"
        " [type(each).__name__ for each in (sys.stdout, getattr(sys.stdout, 'stream', None))], not live_views)"
    )


def test_every_magic_is_registered_by_its_name():
    for kind, names in NAMES.items():
        assert sorted(names) == sorted(name for owner in magics.MAGICS for name in owner.magics[kind])


def test_loading_twice_is_loading_once(kernel):
    once = hooks(kernel)
    assert once == "(1, 1, ['Router', 'OutStream'], False)"
    by_hand = "import agentbook\nagentbook.load_ipython_extension(get_ipython())"
    for code in ("%load_ext agentbook", "%reload_ext agentbook", "%reload_ext agentbook", by_hand):
        assert not kernel.execute(code).errors
        assert hooks(kernel) == once
    assert answer_of_turn(kernel) == "You said: hi"


def answer_of_turn(kernel):
    return kernel.execute("%%turn greeter --wait\nhi").answer


def test_unloading_removes_all_hooks_and_keeps_the_runs(kernel):
    try:
        kernel.execute("%%turn holder --run kept -o run\nkept")
        for _ in range(2):
            kernel.execute("%unload_ext agentbook")
            assert there(kernel) == "(True, False, False)"
            assert hooks(kernel) == "(0, 0, ['OutStream', 'NoneType'], True)"
        assert "Cell magic `%%turn` not found" in kernel.execute("%%turn greeter\nhi").text
        assert kernel.value("run.status") == "'running'"
        # Without the extension, a run has a static display.
        assert set(kernel.execute("run").result) == {"text/html", "text/plain"}
    finally:
        kernel.execute("%load_ext agentbook")
    assert there(kernel) == "(False, True, True)"
    kernel.open_gate("kept")
    assert kernel.value("await run") == "'done'"


def test_live_view_survives_unloading(kernel):
    try:
        cell = kernel.execute("%%turn holder --run unloaded -o run\nunloaded")
        kernel.execute("%unload_ext agentbook")
        kernel.open_gate("unloaded")
        kernel.until(lambda: [each for each in kernel.heard if each.kind == "update_display_data"])
        kernel.send(cell.widget, {"type": "snapshot", "id": "1"})
        kernel.until(lambda: kernel.told(cell.widget))
    finally:
        kernel.execute("%load_ext agentbook")


def test_the_first_use_starts_the_server_and_keeps_the_users_variables(tmp_path):
    kernel = Kernel(tmp_path).start()
    try:
        kernel.execute("%load_ext agentbook\nfrom agentbook import Agent, ScriptedModel")
        kernel.execute("book = 'Emma'\ngreeter = Agent('greeter', model=ScriptedModel(['Hello.']))")
        kernel.value("get_ipython().complete('', '%timeline ')")
        assert "not found" in kernel.execute("%%turn nobody\nhi").text
        assert not (tmp_path / "store").exists()
        kernel.execute("%%turn greeter -o run\nhi")
        assert kernel.value("run.wait(), book") == "('Hello.', 'Emma')"
    finally:
        kernel.stop()
        embedded.down(Settings(dir=tmp_path / "store"), force=True)
