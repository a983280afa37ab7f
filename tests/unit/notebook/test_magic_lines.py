"""The text and the values on a magic's line arrive as they were typed."""

from __future__ import annotations

import math

import pytest
from IPython.core.error import UsageError

from agentbook.book.commands.options import ResumeFilters, TypedFork, parse_pretend
from agentbook.durable.journal.approval_reasons import hint_for
from agentbook.durable.journal.records import ApprovalReason
from agentbook.notebook.magic_lines import Arguments, as_message, usage_of, without_needless_quotes
from agentbook.reuse.tries import spelling_to_pretend

USAGE = "[RUN] [--value VALUE] [--pretend NAME=VALUE…] [--reason TEXT] [--limit N] [--wait]"


def read(line):
    return Arguments("%magic", USAGE).read(line)


@pytest.mark.parametrize(
    ("typed", "arrives"),
    [
        ('{"id":"007"}', '{"id":"007"}'),
        ('{"id": "007", "n": [1, 2]}', '{"id": "007", "n": [1, 2]}'),
        (r"""["it's } --wait", "a \" b", "C:\\x"]""", r"""["it's } --wait", "a \" b", "C:\\x"]"""),
        ("{'id': 1}", "{'id': 1}"),
        ('"007"', '"007"'),
        ('"two words"', '"two words"'),
        ('""', '""'),
        ("""'{"id": 1}'""", '{"id": 1}'),
        ("'two words'", "two words"),
        ("O'Brien", "O'Brien"),
        (r"C:\new", r"C:\new"),
        ("a=#1", "a=#1"),
    ],
)
def test_a_value_keeps_its_double_quotes(typed, arrives):
    args = read(f"shop --pretend x={typed} --pretend y={typed} --value {typed} --wait")
    assert (args.run, args.wait) == ("shop", True)
    assert (args.value, args.pretend) == (arrives, [f"x={arrives}", f"y={arrives}"])
    assert read(f"--value={typed}").value == arrives


def test_quotes_may_surround_a_name_and_its_value():
    args = read("""--pretend 'x={"id": 1}' --pretend "y=two words" """)
    assert args.pretend == ['x={"id": 1}', "y=two words"]


@pytest.mark.parametrize(
    ("typed", "arrives"),
    [
        ('"it\'s #2, $5 or {more}?"', "it's #2, $5 or {more}?"),
        ("'don't pay'", "don't pay"),
        (r'"he said \"no\""', 'he said "no"'),
        (r'"see \\server\new"', r"see \\server\new"),
        (r"C:\new", r"C:\new"),
        ("won't", "won't"),
        ('"--wait was wrong"', "--wait was wrong"),
    ],
)
def test_a_text_loses_only_the_quotes_around_it(typed, arrives):
    assert read(f"--reason {typed} --wait").reason == arrives


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--reason bad run", "'run' may be part of --reason"),
        ("--reason=bad run", "'run' may be part of --reason"),
        ("shop --reason not my order", "'my' may be part of --reason"),
        ("--value Refund order-42", "'order-42' may be part of --value"),
        ("--pretend x=no run", "'run' may be part of --pretend"),
        ('--value {"id": 1 --wait', "No closing bracket"),
        (r"--reason C:\dir\ --wait", "in double quotes"),
    ],
)
def test_a_text_whose_end_is_unclear_is_refused(line, said):
    with pytest.raises(UsageError, match=said):
        read(line)


def test_a_run_may_follow_a_quoted_text():
    args = read('--reason "bad" shop')
    assert (args.reason, args.run) == ("bad", "shop")


def test_only_quotes_that_change_a_value_make_another_request():
    args = read("""--value "two words" --pretend a="ok" --pretend b="7" --pretend c='"ok"'""")
    spelled = without_needless_quotes(vars(args))
    assert (spelled["value"], spelled["pretend"]) == ("two words", ["a=ok", 'b="7"', 'c="ok"'])


def test_an_input_loses_its_quotes_if_it_is_a_message():
    typed = Arguments("%magic", "[INPUT]").read('"Refund 42"').input
    assert (typed, as_message(typed)) == ('"Refund 42"', "Refund 42")


@pytest.mark.parametrize("typed", ["1.000", "1,000"])
@pytest.mark.parametrize(
    ("usage", "option"),
    [(USAGE, "--limit"), (usage_of(ResumeFilters), "--max-tokens"), (usage_of(TypedFork), "--max-cost")],
    ids=["runs", "resume", "fork"],
)
def test_an_ambiguous_number_is_refused(usage, option, typed):
    with pytest.raises(UsageError, match=f"{option}: .* Write 1000"):
        Arguments("%magic", usage).read(f"{option} {typed}")


def test_a_limit_may_be_a_fraction_or_infinite():
    args = Arguments("%resume", usage_of(ResumeFilters)).read("--max-cost 0.5 --timeout inf")
    assert (args.max_cost, args.timeout) == (0.5, math.inf)


@pytest.mark.parametrize("tool", ["pay", "pay rent"])
@pytest.mark.parametrize("result", ["sent", "no", "none", "007", 'it\'s "paid"', "C:\\new", {"id": "7", "n": [1]}, 2.5])
def test_the_option_that_a_hint_offers_pretends_the_earlier_result(tool, result):
    hint = hint_for(tool, [ApprovalReason(kind="earlier_try", pretend=spelling_to_pretend(result))])
    assert parse_pretend(read(hint.split("`")[1]).pretend) == {tool: result}
