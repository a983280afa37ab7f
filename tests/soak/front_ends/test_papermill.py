"""The refund example as a job of papermill."""

from __future__ import annotations

import re
import subprocess
import sys

import nbformat
from playwright.sync_api import expect
from support.contrast import faint_texts
from support.documented_code import blocks, edited
from support.refund_example import ANSWER, FULL_REFUND, GRAPH, SETUP, TURN, payments

SETUP_FOR_ORDER = edited(SETUP, '"order": 42', '"order": order')
TURN_FOR_ORDER = edited(TURN, "42", "{order}")
[_, GUIDE_TURN, *_] = [block.code for block in blocks("docs/how-to/front-ends.md", "ipython", section="papermill")]
NAMED_TURN = edited(GUIDE_TURN, "support", "billing")


def execute(workspace, command):
    return subprocess.run(
        command, cwd=workspace.notebooks, env=workspace.environment, capture_output=True, text=True, check=False
    )


def papermill(workspace, output="out.ipynb", **parameters):
    """Execute `job.ipynb`, and return the finished process."""
    command = ["papermill", "job.ipynb", output, "--no-progress-bar"]
    for name, value in parameters.items():
        command += ["-p", name, str(value)]
    return execute(workspace, command)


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


def test_each_order_has_its_own_run_and_an_edit_pays_none_again(workspace):
    workspace.write("job.ipynb", [SETUP_FOR_ORDER, NAMED_TURN, "%followup --wait Is it paid?"])
    for number, order in enumerate([41, 42, 41]):
        output = f"{number}.ipynb"
        job = papermill(workspace, output, order=order, attempt=number)
        assert job.returncode == 0, job.stderr
        assert f"order-{order}" in saved_output(workspace, "%%turn", output)
        assert ANSWER in saved_output(workspace, "%followup", output)
    assert payments(workspace.notebooks) == ["order 41: $60", "order 42: $60"]

    setup = edited(SETUP_FOR_ORDER, ANSWER, "The money is on its way.")
    workspace.write("job.ipynb", [setup, edited(NAMED_TURN, "Please", "Kindly")])
    job = papermill(workspace, order=42)
    assert job.returncode == 0, job.stderr
    assert "The money is on its way." in saved_output(workspace, "%%turn")
    assert payments(workspace.notebooks) == ["order 41: $60", "order 42: $60"]


def test_without_a_name_for_its_run_the_next_order_fails_and_names_its_refund(workspace):
    workspace.write("job.ipynb", [SETUP_FOR_ORDER, TURN_FOR_ORDER])
    assert papermill(workspace, order=41).returncode == 0
    job = papermill(workspace, order=42)
    assert job.returncode != 0
    assert "refund(order=42" in job.stderr, job.stderr
    assert payments(workspace.notebooks) == ["order 41: $60"]


def test_the_export_of_a_job_is_readable_in_both_themes(workspace, new_page):
    workspace.write("job.ipynb", [SETUP, TURN])
    assert papermill(workspace).returncode == 0
    for theme in ("light", "dark"):
        export = execute(
            workspace, ["jupyter-nbconvert", "out.ipynb", "--to=html", f"--theme={theme}", "--output", theme]
        )
        assert export.returncode == 0, export.stderr
        page = new_page()
        page.route("https://**", lambda route: route.abort())  # the export would load its widgets from a CDN
        page.goto((workspace.notebooks / f"{theme}.html").as_uri())
        card = page.locator(".agentbook-saved")
        expect(card.locator(".ab-agent")).to_contain_text(ANSWER)
        assert faint_texts(card) == [], theme


def test_a_job_prints_the_command_that_approves_its_call_and_waits_for_it(workspace):
    workspace.write("job.ipynb", [edited(SETUP, 'replay="unsafe"', 'replay="unsafe", approve=True'), TURN])
    command = ["papermill", "job.ipynb", "out.ipynb", "--no-progress-bar"]
    options = {"cwd": workspace.notebooks, "env": workspace.environment}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, **options) as job:
        try:
            notice = next(line for line in job.stderr if "needs your input" in line)
            approval = re.search(r"agentbook (approve \S+ \S+)", notice)[1].split()
            assert execute(workspace, [sys.executable, "-m", "agentbook", *approval]).returncode == 0
            assert job.wait() == 0
        finally:
            job.kill()
    assert ANSWER in saved_output(workspace, "%%turn")
    assert payments(workspace.notebooks) == [FULL_REFUND]
