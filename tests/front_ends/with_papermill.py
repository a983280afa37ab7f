"""The README's example as a job of papermill."""

from __future__ import annotations

import subprocess

import nbformat
from support.readme_example import ANSWER, FULL_REFUND, GRAPH, SETUP, TURN, payments


def papermill(workspace, output="out.ipynb", **parameters):
    """Execute `job.ipynb`, and return the finished process."""
    command = ["papermill", "job.ipynb", output, "--no-progress-bar"]
    for name, value in parameters.items():
        command += ["-p", name, str(value)]
    return subprocess.run(
        command, cwd=workspace.notebooks, env=workspace.environment, capture_output=True, text=True, check=False
    )


def saved_output(workspace, start, output="out.ipynb"):
    """Return the HTML that the job saved for the cell that begins with `start`."""
    notebook = nbformat.read(workspace.notebooks / output, as_version=4)
    [cell] = [cell for cell in notebook.cells if cell.source.startswith(start)]
    return "".join(output.get("data", {}).get("text/html", "") for output in cell.outputs)


def test_a_repeated_job_saves_the_answer_and_pays_nothing(workspace):
    workspace.write("job.ipynb", [SETUP, TURN, GRAPH])
    for output, started_at in [("first.ipynb", "10:00"), ("second.ipynb", "10:05")]:
        job = papermill(workspace, output, started_at=started_at)
        assert job.returncode == 0, job.stderr
        assert ANSWER in saved_output(workspace, "%%turn", output)
        assert payments(workspace.notebooks) == [FULL_REFUND]
