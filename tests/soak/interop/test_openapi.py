"""Third-party tools that only read /openapi.json. OPENAPI_TOOLS is the folder of their executables.

Run with `make soak NAME=interop`.
"""

import os
import subprocess
from pathlib import Path

import pytest
from support import api_agents
from support.gateways import serve_command

TOOLS = Path(os.environ["OPENAPI_TOOLS"]).absolute()
AGENTS = [each.name for each in api_agents.ALL]


@pytest.fixture(scope="module")
def served(gateway):
    with serve_command(gateway.book, api_agents.__file__, env={"AGENTBOOK_MAX_QUEUED_INPUTS": "3"}) as served:
        yield served


def call(folder, program, *arguments):
    env = os.environ | {"PATH": f"{TOOLS}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(folder)}
    assert subprocess.run([TOOLS / program, *arguments], cwd=folder, env=env).returncode == 0


def task_of(served, name):
    served.http.post("/tasks/poll?wait=0s", json={"agents": [name]})
    served.http.post("/runs", json={"run_id": name, "agent": name, "input": "hi"})
    return served.http.post("/tasks/poll?wait=30s", json={"agents": [name]}).json()["id"]


def test_a_generated_client_sends_inputs_and_reads_the_journal(served, tmp_path):
    document = f"{served.url}/openapi.json"
    call(tmp_path, "openapi-python-client", "generate", "--url", document, "--meta", "none", "--fail-on-warning")
    call(tmp_path, "python", Path(__file__).with_name("generated_client.py"), served.url, served.token)


def test_a_fuzzer_gets_no_500_and_no_answer_that_is_not_documented(served, tmp_path):
    for agent in AGENTS:
        served.http.post("/runs", json={"run_id": agent, "agent": agent, "input": "hi"})
        served.http.get(f"/runs/{agent}?wait=2s")
    served.http.post("/runs/payer/steps/agent/inputs", json={"request_id": "main", "mode": "steer", "content": "hi"})
    subjects = [each["subject"] for each in served.http.get("/pending").json()["pending"]]
    tasks = [task_of(served, f"remote-{n}") for n in range(30)]
    # Names that exist: with made-up ones alone, it would never get past a 404.
    (tmp_path / "schemathesis.toml").write_text(f"""
        [dictionaries]
        names.values = {AGENTS}
        steps.values = ["agent", "main"]
        subjects.values = {subjects}
        tasks.values = {tasks}
        numbers.values = [0, 1]
        [parameters]
        "path.task" = {{ dictionary = "tasks", probability = 0.9 }}
        "path.n" = {{ dictionary = "numbers", probability = 0.8 }}
        "query.wait" = "10ms"
        "path.run" = {{ dictionary = "names", probability = 0.8 }}
        "body.agent" = {{ dictionary = "names", probability = 0.8 }}
        "path.step" = {{ dictionary = "steps", probability = 0.8 }}
        "path.request_id" = {{ dictionary = "steps", probability = 0.7 }}
        "path.question" = {{ dictionary = "subjects", probability = 0.7 }}
        "path.call" = {{ dictionary = "subjects", probability = 0.7 }}
    """)
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    fuzz = [
        "schemathesis",
        "run",
        f"{served.url}/openapi.json",
        "--header",
        f"Authorization: Bearer {served.token}",
        "--checks",
        checks,
        "--max-examples",
        os.environ.get("EXAMPLES", "50"),
        "--suppress-health-check",
        "all",
        "--phases",
        "coverage,fuzzing",
    ]
    # A stream ends only with its run, and a run that has ended takes no input: so these come in turn.
    call(tmp_path, *fuzz, "--exclude-name-regex", r"events$|cancel$|DELETE /runs/.run.$")
    for run in served.book.runs(limit=10_000):
        assert served.http.get(f"/runs/{run.id}").status_code == 200
        assert served.http.post(f"/runs/{run.id}/cancel").status_code == 202
    call(tmp_path, *fuzz, "--include-name-regex", r"events$|cancel$|DELETE /runs/.run.$")
