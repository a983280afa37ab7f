"""A container counts with what the user's code has put into it (internals/calls.md, Edited data)."""

import gc
import linecache
import weakref

import pytest

from agentbook.durable.calls import provenance
from agentbook.durable.calls.provenance import edits_between, first_section, provenance_of
from agentbook.durable.calls.watched_data import LARGE, RunWatch, Watch

pytestmark = pytest.mark.rule("edited-data-is-an-edit")

READER = "\ndef read():\n    return DATA\n"


class Kernel:
    def __init__(self, source):
        self.variables = {"__name__": "__main__"}
        self.user(source)

    def user(self, source):
        file = f"<cell {hash(source)}>"
        linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
        exec(compile(source, file, "exec"), self.variables)

    def tool(self, source):
        with Watch(self.code.reach.whole):
            self.user(source)

    @property
    def code(self):
        return provenance_of(self.variables["read"])

    def edits(self, recorded):
        return ", ".join(map(str, self.code.edits(recorded)))


@pytest.mark.parametrize(
    ("data", "edit"),
    [
        ("{'DE': 16}", "DATA['DE'] = 19"),
        ("{'DE': 16}", "DATA['FR'] = DATA.pop('DE')"),
        ("{'DE': 16, 'FR': 20}", "DATA = {'FR': 20, 'DE': 16}"),
        ("{'token': 0.5}", "DATA['token'] = 0.6"),
        ("{'a', 'b'}", "DATA.discard('a')"),
        ("None", "DATA = ['a']"),
        ("({'DE': 16},)", "DATA[0]['DE'] = 19"),
        (f"list(range({LARGE * 2}))", "DATA[-1] = 0"),
        (f"[{{'tags': [n]}} for n in range({LARGE})]", "DATA[-1]['tags'].append(0)"),
        ("[__import__('decimal').Decimal(1)]", "DATA[0] += 1"),
        ("[__import__('numpy').ones(2)]", "DATA[0] = [1, 1]"),
        ("[]; DATA.append(DATA)", "DATA.append(10**5000)"),
    ],
)
def test_an_edit_by_the_user_counts(data, edit):
    kernel = Kernel(f"DATA = {data}{READER}")
    before = kernel.code.stored
    assert Kernel(f"DATA = {data}{READER}").edits(before) == ""
    kernel.user(edit)
    assert kernel.edits(before) == "variable DATA"


@pytest.mark.parametrize(
    ("data", "by_tool", "by_user", "is_edit"),
    [
        ("[]", "DATA.append('mail')", "DATA.clear()", False),
        ("[]", "DATA += ['a', 'b']", "DATA[:] = DATA[1:]", False),
        ("['a']", "DATA.append('mail')", "DATA.append('b')", True),
        ("['a', 'b']", "DATA.append('mail')", "DATA.remove('a')", True),
        ("['a', 'b']", "DATA.append('mail')", "DATA[0] = 'c'", True),
        ("{'calls': 0}", "DATA['calls'] += 1", "DATA['calls'] = 0", False),
        ("{}", "DATA['query'] = 'cached'", "DATA.pop('query', None)", False),
        ("{'lamp': 10}", "DATA['lamp'] -= 1", "DATA['desk'] = 5", True),
        ("{'lamp': 10}", "DATA['lamp'] -= 1", "DATA['lamp'] = 50", True),
        ("{'log': [], 'rate': 1}", "DATA['log'].append({})", "DATA['rate'] = 2", True),
        ("{'a'}", "DATA.add('seen')", "DATA.add('b')", True),
    ],
)
def test_a_tools_change_counts_neither_now_nor_after_a_restart(data, by_tool, by_user, is_edit):
    kernel = Kernel(f"DATA = {data}{READER}")
    first_cell = kernel.code.stored
    kernel.tool(by_tool)
    assert kernel.edits(first_cell) == ""
    kernel.user(by_user)
    assert bool(kernel.edits(first_cell)) == is_edit
    second_cell = kernel.code.stored

    restarted = Kernel(f"DATA = {data}{READER}")
    assert restarted.edits(first_cell) == ""
    restarted.user(by_user)
    assert restarted.edits(second_cell) == ""


@pytest.mark.parametrize(
    "mailer",
    [
        "class Mailer:\n    def send(self): DATA.append(1)\nmailer = Mailer()\n",
        "import argparse\nmailer = argparse.Namespace(send=lambda: DATA.append(1))\n",
    ],
)
def test_a_change_through_an_object_is_the_runs(mailer):
    kernel = Kernel(f"DATA = []\n{mailer}def read(): return DATA\ndef send(): mailer.send()")
    before = kernel.code.stored
    with Watch(provenance_of(kernel.variables["send"]).reach.whole):
        kernel.user("send()")
    assert kernel.edits(before) == ""


def test_a_large_container_is_compared_around_a_block_and_not_for_each_step():
    class Row:
        comparisons = 0

        def __eq__(self, other):
            Row.comparisons += 1
            return True

        __hash__ = None

    kernel = Kernel(f"DATA = list(range({LARGE})){READER}")
    kernel.variables["DATA"].append(Row())
    with RunWatch():
        _ = kernel.code
        kernel.variables["DATA"][-1] = Row()
        for _ in range(5):
            kernel.tool("read()")
    assert Row.comparisons == 1


@pytest.mark.parametrize(
    "data",
    [
        "{'api_key': 'SECRET', 'model': 'small'}",
        "[{'shop': {'Authorization': 'Bearer SECRET'}}]",
        "[('X-Api-Key', 'SECRET')]",
        "['postgres://ada:SECRET@host/db']",
    ],
)
def test_a_secret_is_not_in_the_digest(data):
    before = Kernel(f"DATA = {data}{READER}").code.stored
    assert Kernel(f"DATA = {data.replace('SECRET', 'rotated')}{READER}").edits(before) == ""


@pytest.mark.parametrize(
    ("source", "edits"),
    [
        ("DATA = {'sort_key': 'price'}", "variable DATA"),
        ("DATA = {'headers': ['price']}", "variable DATA"),
        ("SORT_KEY = 'price'\ndef data(): return SORT_KEY", "variable SORT_KEY"),
        ("KEY_ACCOUNTS = ['price']\ndef data(): return KEY_ACCOUNTS", "variable KEY_ACCOUNTS"),
        ("DATA = {'key': 'price-4f9a81c2'}", ""),
        ("TOKEN = 'price-4f9a81c2'\ndef data(): return TOKEN", ""),
        ("PASSWORD = 'price'\ndef data(): return PASSWORD", ""),
    ],
)
def test_an_ambiguous_name_hides_only_a_value_that_looks_like_a_key(source, edits):
    source += READER if source.startswith("DATA") else "\ndef read(): return data()"
    assert Kernel(source.replace("price", "date")).edits(Kernel(source).code.stored) == edits


def test_a_function_in_a_container_and_a_captured_container_count():
    source = "DATA = {'tax': lambda: 16}\ndef make(rates):\n    return lambda: (DATA, rates)\nread = make({'DE': 7})"
    before = Kernel(source).code.stored
    assert Kernel(source.replace("16", "19")).edits(before) == "code"
    assert Kernel(source.replace("7", "5")).edits(before) == "variable rates"


def test_a_container_is_not_kept_alive():
    kernel = Kernel(f"class Row: ...\nDATA = [Row()]{READER}")
    row = weakref.ref(kernel.variables["DATA"][0])
    _ = kernel.code
    kernel.user("DATA = []")
    gc.collect()
    assert row() is None


CHAIN = "RATE = 2\nDATA = [1]\ndef f40(): return RATE * 7 + DATA[0]\n"
CHAIN += "".join(f"def f{number}(): return f{number + 1}()\n" for number in range(40)) + "def read(): return f0()"


@pytest.mark.parametrize(
    ("old", "new", "part"), [("* 7", "* 8", "code"), ("= 2", "= 3", "variable RATE"), ("[1]", "[2]", "variable DATA")]
)
def test_an_edit_behind_many_functions_counts(old, new, part):
    before = Kernel(CHAIN).code.stored
    assert Kernel(CHAIN.replace(old, new)).edits(before) == part


def test_a_record_of_an_earlier_version_is_not_edited():
    now = Kernel(CHAIN).code
    earlier = first_section(now.stored)
    assert earlier != now.stored
    assert now.edits(earlier) == []
    assert not edits_between(earlier, now.stored)


@pytest.mark.rule("a-new-python-is-no-edit")
def test_another_python_compares_sources_constants_and_containers(monkeypatch):
    source = "RATE, DATA = 2, [1]\ndef read():\n    'Read.'\n    return RATE * 7 + DATA[0]"
    with monkeypatch.context() as earlier:
        earlier.setattr(provenance, "_PYTHON", "a")
        before = Kernel(source).code.stored

    assert Kernel(source).edits(before) == ""
    assert Kernel(source).edits(first_section(before)) == ""
    assert Kernel(source.replace("'Read.'", "'Other.'  # a comment")).edits(before) == ""
    assert Kernel(source.replace("* 7", "* 8")).edits(before) == "code"
    assert Kernel(source.replace("2, [1]", "3, [2]")).edits(before) == "variable RATE, variable DATA"
