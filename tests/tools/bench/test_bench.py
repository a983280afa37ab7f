"""The benchmarks run. These tests assert no speed: `make bench` measures it."""

from __future__ import annotations

from statistics import median

import pytest
import tools.bench.__main__ as command
from tools.bench import agents, compare
from tools.bench.processes import Row
from tools.bench.workloads import (
    Figures,
    batch,
    calls,
    cell,
    cli_help,
    edits,
    export,
    first_card,
    follow_up,
    load_ext,
    map_again,
    pydantic_ai,
    run_all,
    state,
    table,
    timeline,
    tries,
    w1,
    w3,
    w5_new,
    w7,
    w8,
    w9,
    w10,
    w12,
    w14,
)


def test_a_conversation_stores_each_result_once(tmp_path) -> None:
    assert 1 < median(w12(tmp_path, turns=60, rounds=1, size=16_384)["w12_stored"].values) < 1.8


def test_a_resumed_run_repeats_nothing(tmp_path) -> None:
    assert median(w3(tmp_path, n=50, rounds=1)["w3_again"].values) == 0


@pytest.mark.parametrize(
    ("workload", "sizes"),
    [
        (w1, {"n": 60, "rounds": 1, "durabilities": ["process"]}),
        (w5_new, {"rounds": 1}),
        (w7, {"records": 60, "rounds": 1}),
        (w8, {"turns": (3, 6), "trials": 2}),
        (w9, {"runs": 3, "trials": 2, "seconds": 0.1}),
        (w10, {"records": 40, "rounds": 1}),
        (timeline, {"calls": 20, "records": 40, "rounds": 1}),
        (calls, {"runs": 300, "rounds": 1}),
        (batch, {"small": 10, "large": 20, "rounds": 1}),
        (map_again, {"rows": 5, "rounds": 1}),
        (w14, {"rounds": 1}),
        (first_card, {"rounds": 1}),
        (cli_help, {"rounds": 1}),
        (tries, {"turns": [2], "rounds": 1}),
        (state, {"rows": 100, "rounds": 0}),
        (cell, {"turns": 2, "rounds": 1}),
        (follow_up, {"early": 1, "late": 2, "around": 0}),
        (export, {"short": 2, "long": 4, "rounds": 1}),
        (edits, {"megabytes": 0.1, "tries": 2}),
        (run_all, {"short": 1, "long": 2, "rounds": 1}),
        (pydantic_ai, {"follow_ups": 2}),
        (table, {"megabytes": 0.1, "rounds": 1}),
        (load_ext, {"rounds": 1}),
    ],
)
def test_a_workload_has_figures(tmp_path, workload, sizes) -> None:
    found = workload(tmp_path, **sizes)
    assert all(name.startswith(workload.__name__) for name in found)
    assert all(figures.values for figures in found.values())


def test_the_comparison_prints_a_table(capsys, monkeypatch) -> None:
    monkeypatch.setattr("sys.argv", ["compare", "--quick", "--runs", "1", "--only", "floor", "w2", "w3"])
    assert compare.main() == 0
    header, _, row = capsys.readouterr().out.splitlines()[-3:]
    assert header.split("|")[2].strip() == "w2 hand-written turns a second"
    assert float(row.split("|")[2].strip(" *").replace(",", "")) > 0


def test_the_comparison_of_agents_rewrites_only_its_part_of_the_report(tmp_path, monkeypatch) -> None:
    original = compare.REPORT.read_text()
    report = tmp_path / "README.md"
    report.write_text(original)
    monkeypatch.setattr(compare, "REPORT", report)
    ours = {name: row for name, row in agents.ROWS.items() if name.startswith("agentbook")}
    monkeypatch.setattr(agents, "FULL", [agents.Size(3, 2, rounds=2)])
    monkeypatch.setattr(agents, "ROWS", ours)
    monkeypatch.setattr("sys.argv", ["compare", "agents", "--report"])
    assert compare.main() == 0
    updated = report.read_text()
    assert "| scripted model | 2 × 3 turns, n=2 |\n|---|---|\n| agentbook | **" in updated
    assert "| OpenAI's client | 2 × 3 turns, n=2 |\n|---|---|\n| agentbook-openai | **" in updated
    assert updated.partition("<!-- agents")[0] == original.partition("<!-- agents")[0]
    assert updated.partition("<!-- end")[2] == original.partition("<!-- end")[2]


def test_a_row_that_fails_does_not_hide_the_others(monkeypatch) -> None:
    monkeypatch.setitem(agents.ROWS, "missing", Row("libraries.missing"))
    size = agents.Size(2, 1, rounds=3)
    results, _ = agents.measure(["missing", "agentbook"], [size])
    assert results["missing"] == {}
    assert len(results["agentbook"][size]) == 3


def test_the_report_compares_each_row_with_the_agent_of_its_table() -> None:
    short = agents.Size(2, 1, rounds=3)
    long = agents.Size(20, 1, rounds=3)
    results = {
        "agentbook": {short: [0.2], long: [1]},
        "langchain": {short: [0.1], long: [2]},
        "dbos": {short: [0.21], long: [2]},
        "temporal": {short: [0.4, 0.5, 0.9]},
        "agentbook-openai": {long: [6]},
        "langchain-openai": {short: [0.1], long: [2]},
    }
    lines = agents.report(results, [short, long], idle=0).splitlines()
    assert "| temporal | **500** (400 to 900) · 0.40 | failed |" in lines
    assert [line for line in lines if line.startswith("- ")] == [
        "- 2 turns: langchain is 2.0 times as fast; dbos is about as fast.",
        "- 20 turns: langchain-openai is 3.0 times as fast.",
    ]


def test_a_workload_that_fails_is_told_and_the_others_go_on(capsys, monkeypatch) -> None:
    def breaks(folder, **sizes):
        raise RuntimeError("no room")

    def works(folder, **sizes):
        return {"w2_ours": Figures("ms a turn", [2.0, 1.0, 12_345.6], 1.5)}

    monkeypatch.setattr("sys.argv", ["bench", "--quick", "w1", "w2"])
    monkeypatch.setattr(command, "WORKLOADS", {"w1": breaks, "w2": works})
    assert command.main() == 1
    told = capsys.readouterr()
    first, second = told.out.splitlines()[-2:]
    assert first.split(maxsplit=1) == ["w1", "failed: RuntimeError: no room"]
    assert second.split() == ["w2_ours", "ms", "a", "turn", "1", "2", "12,346", "1.50", "×", "floor"]
    assert told.err == "failed: w1\n"
