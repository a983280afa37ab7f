"""The commands `serve` and `token`."""

import json
import re
import shutil
import ssl
import subprocess

import httpx2
import pytest
from support.deadlines import DEADLINE
from support.gateways import environment_of, serve_command
from support.processes import wait_until
from typer.testing import CliRunner

import agentbook
from agentbook.cli.app import app

AGENTS = """
import os
from agentbook import workflow

@workflow()
async def where(run, _):
    return os.getpid()
"""

HALTING = """
import os
from agentbook import Agent, workflow
from agentbook.base.errors import OutcomeUnknown

def pay():
    raise OutcomeUnknown("the line went dead")

@workflow()
async def pays(run, _):
    await run.step("pay", pay)

async def model(request):
    raise PermissionError(os.environ["SHOP_API_KEY"])

support = Agent("support", model=model)
"""


@pytest.fixture
def command(gateway):
    return lambda line: CliRunner().invoke(app, line, env=environment_of(gateway.book))


def token_in(link):
    return link.strip().rpartition("token=")[2]


def test_a_colleagues_link_is_made_listed_and_revoked(gateway, command):
    link = command("token ada --for talk --days 2 --run order-42").stdout
    assert re.fullmatch(r"http://127.0.0.1:8080/#/runs/order-42\?token=\w+\n", link)
    ada = gateway.client(token_in(link))
    assert ada.get("/pending").status_code == 200
    assert re.search(r"ada +talk +run order-42 +\d{4}-", command("token").stdout)
    assert command("token --revoke ada").exit_code == 0
    assert ada.get("/pending").status_code == 401


def test_a_workers_token_names_its_agents_and_does_not_expire(command):
    made = json.loads(command("token node --for work --agent a,b --agent c --json").stdout)
    assert (made["agents"], made["expires"]) == (["a", "b", "c"], None)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("token --for talk", "needs a name"),
        ("token ''", "visible characters"),
        ("token ada --days nan", "more than 0"),
        ("token ada --run ''", "run id ''"),
        ("token ada --for work", "--agent"),
        ("token ada --for run --agent a", "--for work"),
        ("token --revoke nobody", "`agentbook token`"),
        ("serve --port {port}", "in use.*--port"),
        ("serve --port {port} --host 0.0.0.0", "unencrypted.*--certfile"),
        ("serve --port {port} --public-url http://example.com", "unencrypted"),
        ("serve --port {port} --certfile missing.pem", "as PEM"),
        ("serve --port 0 --allow-origin *", "Invalid origin '*'"),
    ],
)
def test_invalid_options_are_rejected_with_advice(gateway, command, line, advice):
    error = command(line.format(port=gateway.port)).exception
    assert isinstance(error, agentbook.AgentbookError)
    assert re.search(advice, str(error))


def test_the_log_has_a_halt_and_a_customers_reference_but_no_api_key(book, tmp_path):
    (tmp_path / "agents.py").write_text(HALTING)
    key, log = "sk-0123456789abcdefghij", tmp_path / "log"
    with (
        log.open("w") as stderr,
        serve_command(book, "agents.py", env={"SHOP_API_KEY": key}, cwd=tmp_path, stderr=stderr) as served,
    ):
        owner = served.client(token_in(served.link))
        owner.post("/runs", json={"run_id": "r", "agent": "support", "input": "hi"})
        owner.post("/runs", json={"run_id": "unknown", "agent": "pays"})
        wait_until(lambda: all(word in log.read_text("utf-8") for word in ("PermissionError", "pay may or may not")))
        issued = owner.post("/chat-tokens", json={"customer": "ada", "thread": "r", "agent": "support"})
        reference = served.client(issued.json()["token"]).get("/runs").json()["hint"]
    assert reference in log.read_text("utf-8")
    assert key not in log.read_text("utf-8") + repr(book.get("r").journal())


@pytest.mark.posix
def test_link_survives_a_restart_on_an_external_server_with_tls(own_server, tmp_path):
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    certify = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=t -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*certify.split(), "-out", "cert", "-keyout", "key"], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "agents.py").write_text(AGENTS)
    there = {"env": {"AGENTBOOK_URL": own_server.target.url}, "cwd": tmp_path}
    with agentbook.open(own_server.target.url, settings=own_server.settings) as book:
        with serve_command(book, "agents.py", "--no-worker", **there) as first:
            token = token_in(first.link)
            assert first.client(token).post("/runs", json={"run_id": "r", "agent": "where"}).status_code == 201
            assert first.http.get("/runs/r?wait=1s").json()["status"] == "running"
            with first.http.stream("GET", "/runs/r/steps/main/journal?follow=1") as stream:
                first.process.terminate()
                stream.read()  # would raise if it broke off
            assert first.process.wait() == 0
            assert token not in first.process.stdout.read()
        (kept,) = (tmp_path / ".agentbook").glob("token*")
        assert (kept.read_text(), kept.stat().st_mode & 0o777) == (token, 0o600)

        with serve_command(book, "agents.py", "--certfile", "cert", "--keyfile", "key", **there) as second:
            address = f"https://127.0.0.1:{second.port}"
            assert second.link == f"{address}/#token={token}"
            run = httpx2.get(
                f"{address}/runs/r?wait=50s",
                headers={"Authorization": f"Bearer {token}"},
                timeout=DEADLINE,
                verify=ssl.create_default_context(cafile=tmp_path / "cert"),
                trust_env=False,
            )
            assert run.json()["output"] == second.process.pid
        assert CliRunner().invoke(app, "token ada", env=environment_of(book) | there["env"]).stdout.startswith(address)
