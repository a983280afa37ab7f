"""The benchmarks run. These tests assert no speed: `make bench` measures it."""

from __future__ import annotations

from statistics import median

import pytest

import bench.__main__ as command
from bench import compare
from bench.workloads import Figures, batch, calls, timeline, w1, w3, w5_new, w7, w8, w9, w10, w12, w14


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
        (w14, {"rounds": 1}),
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
    assert header.split("|")[2].strip() == "w2 turns a second"
    assert float(row.split("|")[2].strip(" *").replace(",", "")) > 0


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
