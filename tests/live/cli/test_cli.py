"""The CLI in a real process: exit codes, output, JSON and error messages."""

import asyncio
import json
import os
import re
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import pytest
import typer
from support.commands import run_agentbook
from support.deadlines import DEADLINE, NEVER
from support.processes import environment, wait_until
from typer.testing import CliRunner

import agentbook
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, handler, tool, workflow
from agentbook.agents.authoring import Handler
from agentbook.base.errors import Failure, JournalError, RunNotFound
from agentbook.base.settings import Settings
from agentbook.cli.app import app
from agentbook.cli.output import short_duration
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.jetstream.server import embedded

DONE = "all done"
COMMAND = [sys.executable, "-m", "agentbook"]


class Cli:
    def __init__(self, settings, **variables):
        self.settings = settings
        self.variables = variables

    def __call__(self, *arguments, code=0):
        """Run a command. Return its stdout, and also its stderr if it is expected to fail."""
        done = run_agentbook(*arguments, env=environment(self.settings) | self.variables)
        assert done.returncode == code, done.stdout + done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout if code == 0 else done.stdout + done.stderr

    def json(self, *arguments, code=0):
        return json.loads(self(*arguments, "--json", code=code))


@pytest.fixture
def cli(agentbook_settings):
    return Cli(agentbook_settings)


@pytest.fixture
def folder(tmp_path):
    """A folder of the test's own, without a server."""
    settings = Settings(dir=tmp_path / "store", durability="process", server_grace=NEVER)
    yield Cli(settings)
    embedded.down(settings, force=True)


def two_turns(book, run_id="r", **more):
    @tool(replay="safe")
    async def look(what: str) -> str:
        """Look."""
        return what

    agent = Agent("looker", model=ScriptedModel([ToolCall("look", {"what": "order 42"}), DONE]), tools=[look])
    run = book.start(agent, "hi", run_id=run_id, **more)
    run.wait(DEADLINE)
    return run


@pytest.fixture
def held(book):
    """A run that is inside its tool until the gate opens."""
    gate, reached = threading.Event(), threading.Event()

    @tool(replay="safe")
    def hold() -> str:
        """Wait for the gate."""
        reached.set()
        assert gate.wait(DEADLINE)
        return "held"

    book.start(Agent("holder", model=ScriptedModel([ToolCall("hold"), DONE]), tools=[hold]), "hi", run_id="r")
    assert reached.wait(DEADLINE)
    yield gate
    gate.set()


@pytest.fixture
def halted(book):
    """A halted run whose handler has been fixed."""
    fixed = threading.Event()

    async def handle(ctx):
        await ctx.journal()
        if not fixed.is_set():
            raise JournalError("too many calls", "call_limit")
        await ctx.complete(DONE)

    run = book.start(Handler("hand", handle), "hi", run_id="r")
    wait_until(lambda: run.status == "halted")
    fixed.set()
    return run


def test_status_reports_a_halted_run_after_its_server_has_stopped(folder):
    async def handle(ctx):
        raise JournalError("too many calls", "call_limit")

    with agentbook.open(settings=folder.settings) as book, pytest.raises(agentbook.RunHalted):
        book.start(Handler("hand", handle)).wait()
    folder("server", "down")
    assert "1 halted" in folder("server", "status", code=1)
    assert "no server runs" in folder("server", "down")


def test_unknown_outcome_fails_the_status_of_a_stopped_server_and_its_command_names_the_book(folder):
    @tool(replay="unsafe")
    def refund() -> str:
        """Pay money back."""
        raise TimeoutError

    with agentbook.open(settings=folder.settings) as book:
        book.start(Agent("billing", model=ScriptedModel([ToolCall("refund"), DONE]), tools=[refund]), "Go.").wait()
    folder("server", "down")
    assert "outcome is unknown" in folder.json("server", "status", code=1)["trouble"]
    with_cluster = Cli(folder.settings, AGENTBOOK_URL="nats://cluster")
    assert "AGENTBOOK_URL" in with_cluster("pending", "--dir", str(folder.settings.dir))


def test_up_status_and_down_start_show_and_stop_the_folders_server(folder):
    said = folder("server", "up")
    found = folder.json("server", "status")
    assert found["url"] in said
    assert found["durability"] == "process"
    assert str(found["supervisor_pid"]) in folder("server", "status")
    assert folder("server", "down").startswith("stopped the server")
    assert "no server runs" in folder("server", "down")
    assert "no server runs" in folder("server", "status")
    assert folder.json("server", "status") is None


def test_down_refuses_a_server_in_use_unless_forced(folder):
    lease = embedded.acquire(folder.settings)
    assert str(os.getpid()) in folder("server", "down", code=2)
    assert folder("server", "down", "--force").startswith("stopped the server")
    lease.release()


def test_doctor_exit_code_reflects_its_checks(cli):
    assert {check["verdict"] for check in cli.json("doctor")} <= {"ok", "warn"}
    assert "✓" in cli("doctor")
    broken = cli("doctor", "--url", "nats://127.0.0.1:1", code=1)
    assert "✗" in broken


@pytest.mark.parametrize("is_finished", [True, False])
def test_doctor_warns_of_a_closed_book_only_if_a_run_is_unfinished(folder, is_finished):
    @workflow()
    async def nap(run, seconds):
        await run.sleep("nap", seconds)

    with agentbook.open(settings=folder.settings) as book:
        run = book.start(nap, 0 if is_finished else NEVER)
        wait_until(lambda: run.status == ("completed" if is_finished else "waiting"))
    folder("server", "down")
    report = folder("doctor")
    assert ("no run is blocked" in report) == is_finished
    assert ("no run can make progress" in report) != is_finished
    assert embedded.status(folder.settings) is None


@pytest.mark.rule("reading-needs-a-book")
def test_commands_do_not_create_a_book_in_a_namespace_that_has_none(cli):
    for command in (["runs"], ["server", "status"], ["runs"]):
        assert "No book found" in cli(*command, code=2)


@pytest.mark.rule("no-second-default-book")
def test_commands_name_the_projects_book_instead_of_creating_a_second_one(tmp_path, monkeypatch):
    book = tmp_path / "shop" / ".agentbook"
    (tmp_path / "shop" / "jobs").mkdir(parents=True)
    book.mkdir()
    (book / "supervisor.json").touch()
    (tmp_path / "shop" / "pay.py").write_text("from agentbook import Agent\nclerk = Agent('clerk', model='openai:gpt')")
    cli = Cli(Settings(), AGENTBOOK_DIR="")
    monkeypatch.chdir(tmp_path / "shop" / "jobs")
    for command in (["server", "up"], ["proof", "key"], ["pending"]):
        assert f"add `--dir {book}`" in cli(*command, code=2)
    monkeypatch.chdir(tmp_path)
    assert f"add `--dir {book}`" in cli("worker", "shop/pay.py", code=2)
    assert list(tmp_path.rglob(".agentbook")) == [book]


@pytest.mark.rule("reading-needs-a-book")
def test_only_up_makes_a_book_in_a_folder_that_has_none(tmp_path):
    cli = Cli(Settings(dir=tmp_path / "typo", durability="process", server_grace=0.2))
    for command in ("runs", "show r", "control purge --older-than 1d", "server status --json", "proof key --all"):
        assert f"No book found in {tmp_path}/typo" in cli(*command.split(), code=2)
    assert f"No book found in {tmp_path}/typo" in cli("doctor", code=1)
    assert not (tmp_path / "typo").exists()
    cli("server", "up")
    assert f"No runs yet in {tmp_path}/typo" in cli("runs")
    assert f"No runs yet in {tmp_path}/typo" in cli("runs", "--dir", str(tmp_path)), "the folder it lies in will do"
    wait_until(lambda: embedded.status(cli.settings) is None)


def test_runs_lists_and_filters(book, cli):
    assert f"No runs yet in {book.settings.dir}" in cli("runs")
    assert cli.json("runs") == []
    with pytest.raises(RunNotFound, match=re.escape(str(book.settings.dir))):
        book.get("one")
    two_turns(book, "one", labels={"team": "red"}, title="The first")
    two_turns(book, "two")
    found = cli.json("runs")
    assert [(info["id"], info["status"], info["turns"]) for info in found] == [
        ("two", "completed", 2),
        ("one", "completed", 2),
    ]
    assert [info["title"] for info in cli.json("runs", "--label", "team=red")] == ["The first"]
    assert cli.json("runs", "--status", "failed") == []
    assert "No run matches" in cli("runs", "--status", "failed")
    assert "running, waiting, halted" in cli("runs", "--status", "bogus", code=2)
    assert [info["id"] for info in cli.json("runs", "--limit", "1")] == ["two"]
    text = cli("runs")
    assert "looker" in text
    assert text.index("two") < text.index("one ")


def test_piped_runs_are_a_line_each_however_narrow_the_terminal_is(book, agentbook_settings):
    run_id = "a-run-with-an-id-that-alone-is-longer-than-forty-columns"
    two_turns(book, run_id)
    narrow = {**environment(agentbook_settings), "COLUMNS": "40"}
    said = subprocess.run([*COMMAND, "runs"], env=narrow, capture_output=True, text=True, timeout=DEADLINE).stdout
    (line,) = said.splitlines()[1:]
    assert line.split()[:3] == [run_id, "looker", "completed"]


def test_runs_shows_age_and_wait(book, cli):
    @handler("waits")
    async def waits(ctx):
        await ctx.continue_(until=datetime(2030, 1, 1, 9, tzinfo=UTC), until_input="follow_up")

    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    two_turns(book, "done")
    (done, waiting) = cli.json("runs")
    said = "until 2030-01-01 09:00:00 UTC, or for a follow-up"
    assert (waiting["waiting_for"], waiting["ended"], done["waiting_for"]) == (said, None, None)
    assert done["created"] <= done["ended"]
    head, *lines = cli("runs").splitlines()
    assert head.split() == ["RUN", "AGENT", "STATUS", "TURNS", "AGE", "WAITS", "CAUSE"]
    assert said in lines[1]
    assert re.search(r"\b\d+ s\b", lines[0])
    text = cli("show", "r")
    assert f"waiting · {said}" in text
    assert "1 turn · not journaled: a crash repeats the whole turn" in text
    run.cancel()


@pytest.mark.parametrize(
    ("seconds", "age"), [(0, "0 s"), (59, "59 s"), (60, "1 min"), (7300, "2 h"), (200_000, "2 d"), (-3, "0 s")]
)
def test_age_uses_its_largest_unit(seconds, age):
    assert short_duration(timedelta(seconds=seconds)) == age


def test_show_prints_the_timeline(book, cli):
    two_turns(book)
    text = cli("show", "r")
    assert "look" in text
    assert "finished" in text
    shown = cli.json("show", "r")
    assert shown["run"]["id"] == "r"
    assert shown["timeline"]


def test_show_truncates_a_long_message_unless_full(book, cli):
    words = [f"word{number}" for number in range(200)]

    @tool(replay="safe")
    async def speak() -> str:
        """Fail at length."""
        raise LookupError(" ".join(words))

    book.start(Agent("a", model=ScriptedModel([ToolCall("speak"), "done"]), tools=[speak]), run_id="r").wait()
    text = cli("show", "r")
    said = re.findall(r"word\d+", text)
    assert said[:-1] == words[: len(said) - 1]
    assert "`agentbook show r --full`" in text
    text = cli("show", "r", "--full")
    assert re.findall(r"word\d+", text) == words
    assert "…" not in text


def test_journal_show_prints_the_records(book, cli):
    run = two_turns(book)
    records = cli.json("journal", "show", "r")
    assert [record["seq"] for record in records] == [record.seq for record in run.journal()]
    assert [record["kind"] for record in records][:4] == ["claim", "model", "tool.intent", "tool.result"]
    last = records[-1]["seq"]
    assert [record["seq"] for record in cli.json("journal", "show", "r", "--from", str(last))] == [last]
    assert len(cli("journal", "show", "r").splitlines()) == len(records)


def test_effects_lists_a_key_and_release_frees_it(book, cli):
    asyncio.run(book.once("refund:42", abs, 42))
    assert "refund:42  done" in cli("effects", "list")
    assert "no call has used this key" in cli("effects", "release", "refund:43", code=2)
    cli("effects", "release", "refund:42")
    assert [effect["state"] for effect in cli.json("effects", "list", "refund:42")] == ["released"]


def test_journal_check_passes_a_clean_journal(book, cli):
    two_turns(book)
    assert "is sound" in cli("journal", "check", "r")
    assert cli.json("journal", "check", "r")["clean"] is True


def test_journal_check_fails_a_broken_journal_and_shows_the_records(new_book, agentbook_settings):
    apart = new_book(namespace=f"{agentbook_settings.namespace}x")
    two_turns(apart)
    subject = apart.core.connection.names.journal("r", "agent")
    apart.core.service.call(
        apart.core.connection.purge, JOURNAL, subject, before=list(apart.get("r").journal())[-2].seq
    )
    cli = Cli(apart.settings)
    text = cli("journal", "check", "r", code=1)
    assert "head present" in text
    report = cli.json("journal", "check", "r", code=1)
    assert report["clean"] is False
    assert "head present" in {violation["rule"] for violation in report["violations"]}


def test_graph_prints_each_format_and_names_them_if_asked_for_another(book, cli):
    two_turns(book)
    assert "flowchart TB" in cli("journal", "graph", "r")
    assert cli("journal", "graph", "r", "--format", "dot").startswith("digraph")
    assert "<svg" in cli("journal", "graph", "r", "--format", "svg")
    assert "mermaid" in cli("journal", "graph", "r", "--format", "png", code=2)


def test_resolve_names_its_own_options_where_none_or_two_are_given(book, cli):
    two_turns(book)
    for options in ([], ["--error", "no", "--did-not-happen"]):
        assert "--value VALUE" in cli("resolve", "r", "r.agent.0.1", *options, code=2)
    assert 'Write {"receipt": 7}' in cli("resolve", "r", "r.agent.0.1", "--value", "{'receipt': 7}", code=2)


def test_failed_run_shows_its_error_and_location(book, cli):
    async def model(request):
        raise Failure("down")

    book.start(Agent("looker", model=model), "hi", run_id="r")
    wait_until(lambda: book.get("r").status == "failed")
    where = f"raised at test_cli.py:{model.__code__.co_firstlineno + 1}, in model: raise Failure"
    with pytest.raises(Failure, match=f"Failure: down · {where}"):
        book.get("r").wait()
    assert where in cli("show", "r")


def test_runs_halted_by_a_bug_show_it_and_resume_together(book, cli):
    prices = {}

    async def model(request):
        return ModelReply(text=prices["order"])

    for run in "ab":
        book.start(Agent("looker", model=model), "hi", run_id=run)
    wait_until(lambda: len(book.runs(status="halted")) == 2)
    assert 'return ModelReply(text=prices["order"])' in cli("pending")
    assert "Traceback (most recent call last)" not in cli("show", "a")
    assert "Traceback (most recent call last)" in (full := cli("show", "a", "--full"))
    assert "\\n" not in full
    prices["order"] = "42"
    told = cli("resume", "a", "b")
    assert [line.partition(":")[0] for line in told.splitlines()] == ["run a", "run b"]
    assert [book.get(run).wait() for run in "ab"] == ["42", "42"]


def test_resume_leaves_a_live_run_alone_and_an_ended_one_too(book, cli, held):
    assert "left alone" in cli("resume", "r")
    held.set()
    book.get("r").wait()
    assert "has ended" in cli("resume", "r")


def test_resume_dispatches_a_halted_run(halted, cli):
    assert "dispatched" in cli("resume", "r")
    assert halted.wait() == DONE
    assert {record.attempt for record in halted.journal()} == {1}


def test_retry_starts_a_new_attempt(halted, cli):
    assert "new attempt" in cli("control", "retry", "r")
    assert halted.wait() == DONE
    assert {record.attempt for record in halted.journal()} == {1, 2}


def test_retry_of_a_run_that_is_not_halted_says_so(book, cli):
    two_turns(book)
    assert "completed" in cli("control", "retry", "r", code=2)


def test_cancel_ends_a_run_and_keeps_the_reason(book, cli, held):
    assert "cancelled" in cli("cancel", "r", "--reason", "changed my mind")
    assert book.get("r").status == "cancelled"
    assert "changed my mind" in cli("runs")


@pytest.mark.parametrize(
    "command",
    [
        "show",
        "resume",
        "control retry",
        "control stop",
        "cancel",
        "journal graph",
        "journal show",
        "journal check",
    ],
)
def test_an_unknown_run_is_named_in_one_line(book, cli, command):
    said = cli(*command.split(), "nobody", code=2)
    assert "nobody" in said
    assert len(said.strip().splitlines()) == 1


def test_no_server_at_a_url_is_one_line_that_says_what_to_do(cli):
    said = cli("runs", "--url", "nats://127.0.0.1:1", code=2)
    assert "start a server there" in said
    assert len(said.strip().splitlines()) == 1


def test_a_store_that_cannot_be_used_is_one_line(tmp_path):
    file = tmp_path / "file"
    file.write_text("not a folder")
    said = Cli(Settings(dir=file, durability="process"))("runs", code=2)
    assert str(file) in said
    assert len(said.strip().splitlines()) == 1


def test_version_and_help(cli):
    assert cli("--version").strip()
    listed = cli("--help")
    assert set(typer.main.get_command(app).commands) <= set(re.findall(r"[\w-]+", listed))
    assert len(listed.splitlines()) <= 24
    assert max(map(len, listed.splitlines())) <= 80


@pytest.mark.rule("lazy-commands")
@pytest.mark.parametrize(
    ("argument", "expected"), [("--help", "doctor"), ("resmue", "Did you mean `agentbook resume`")]
)
def test_the_help_and_a_typo_import_no_command(argument, expected):
    code = "import atexit, sys; atexit.register(lambda: print(*sys.modules)); from agentbook.cli import main; main()"
    done = subprocess.run([sys.executable, "-c", code, argument], capture_output=True, text=True)
    assert expected in done.stdout + done.stderr
    assert re.findall(r"agentbook\.(?:cli\.\w+|book)", done.stdout) == ["agentbook.cli.app"]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("down", "server down"),
        ("dead list", "server dead-letters"),
        ("resolve-key", "effects resolve"),
        ("prove", "proof create"),
        ("control cancel", "cancel"),
    ],
)
def test_a_command_in_the_wrong_place_is_refused_with_the_right_one(typed, meant):
    done = CliRunner().invoke(app, typed, env={"COLUMNS": "200"})
    assert done.exit_code == 2
    assert f"Did you mean `agentbook {meant}`?" in done.output


def test_a_group_answers_an_unknown_name_with_its_own_commands():
    done = CliRunner().invoke(app, "server stop", env={"COLUMNS": "200"})
    assert "`agentbook server` has up, down, status" in done.output


@pytest.mark.parametrize(("typed", "expected"), [("doc", "doctor"), ("journal ch", "check"), ("runs --j", "--json")])
def test_the_shell_completes_commands_and_options(typed, expected):
    request = {"COMP_WORDS": f"agentbook {typed}", "COMP_CWORD": str(len(typed.split()))}
    done = CliRunner().invoke(app, env={"_AGENTBOOK_COMPLETE": "complete_bash", **request})
    assert done.output.split() == [expected]


def test_reused_input_id_with_different_text_warns_in_one_line(book):
    run = book.start(Agent("talker", model=ScriptedModel([DONE, DONE])), "hi", run_id="r", conversation=True)
    run.steer("one", request_id="m")
    command = [*COMMAND, "control", "steer", "r", "two", "--id", "m"]
    done = subprocess.run(command, env=environment(book.settings), capture_output=True, text=True, check=True)
    assert re.fullmatch(r"warning: The steer 'two' was not sent: .*\n", done.stderr)


def test_steer_sends_a_follow_up_only_with_its_option(book, cli, held):
    cli("control", "steer", "r", "now")
    cli("control", "steer", "r", "later", "--follow-up")
    modes = {sent["content"]: sent["mode"] for sent in cli.json("control", "inputs", "r")}
    assert modes == {"now": "steer", "later": "follow_up"}


def test_purge_takes_either_a_run_or_an_age_and_a_dry_run_deletes_nothing(book, cli):
    two_turns(book)
    for arguments in ([], ["r", "--older-than", "0s"], ["r", "--dry-run"], ["r", "--notebooks"]):
        assert "either RUN or --older-than" in cli("control", "purge", "--yes", *arguments, code=2)
    assert "1 run would be removed" in cli("control", "purge", "--yes", "--older-than", "0s", "--dry-run")
    assert "1 run removed" in cli("control", "purge", "--yes", "--older-than", "0s")
    assert book.runs() == []


def test_doctor_shows_the_size_and_the_command_that_prunes_the_runs_of_cells(book, cli):
    run = book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "x" * 1_000_000, cell="ask")
    run.wait()
    size = next(check for check in cli.json("doctor") if check["name"] == "size")
    assert size["found"].endswith(" MB stored")
    assert "`agentbook control purge --older-than 30d --notebooks`" in size["advice"]

    assert "keeping 1 run (ask) of notebooks" in cli("control", "purge", "--yes", "--older-than", "0s")
    assert run.status == "completed"
    assert "1 run removed" in cli("control", "purge", "--yes", "--older-than", "0s", "--notebooks")
    assert run.status == "purged"


def test_a_record_that_cannot_be_read_is_damage(new_book, agentbook_settings):
    apart = new_book(namespace=f"{agentbook_settings.namespace}y")
    two_turns(apart)
    apart.core.service.call(
        apart.core.connection.publish, apart.core.connection.names.journal("r", "agent"), b"garbage"
    )
    Cli(apart.settings)("journal", "check", "r", code=1)


def test_a_value_may_begin_with_a_dash_and_a_mistyped_option_is_no_value(book, cli):
    @workflow()
    async def freezer(run, _):
        degrees, content = await run.ask("degrees", "How cold?", float), await run.ask("list", "What is in it?", str)
        return [degrees, content, await run.ask("open", "Is it open?", bool)]

    run = book.start(freezer, run_id="r")
    wait_until(book.pending)
    cli("answer", "r", "open", "true", "--early", "--id", "door")
    cli("answer", "r", "degrees", "-5.5", "--by", "ada")
    wait_until(book.pending)
    cli("answer", "r", "list", "--jsno", code=2)
    cli("answer", "r", "list", "- peas")
    assert run.wait() == [-5.5, "- peas", True]


def test_server_commands_use_agentbook_url_unless_dir_is_given(book, tmp_path):
    login = book.core.target.token or f"{book.core.target.user}:{book.core.target.password}"
    elsewhere = Settings(dir=tmp_path / "none", namespace=book.settings.namespace)
    there = Cli(elsewhere, AGENTBOOK_URL=book.core.target.url.replace("//", f"//{login}@") + "\n")
    assert there.json("server", "status")["url"] == book.core.target.url
    assert "agentbook server down --dir" in there("server", "down", code=2)
    assert "No book found" in there("runs", "--dir", str(tmp_path), code=2)


def test_verify_calls_the_result_of_a_fork_an_experiment(book, cli, tmp_path):
    two_turns(book)
    book.get("r").fork("f", at="look", value=7).wait()
    proof = book.get("f").prove("look").save(tmp_path / "look.tlog-proof")
    statement = cli.json("proof", "verify", str(proof), "--key", book.key())["statement"]
    assert (statement["experiment"], statement["status"]) == (True, "not_executed")
