"""Settings: the order of argument, variable and default, and validation."""

from __future__ import annotations

from pathlib import Path

import pytest

import agentbook
from agentbook.base.errors import ConfigError
from agentbook.base.settings import Settings, server_url, url_from_environment

PATH = (Path("a"), "b", Path("b"), [5, "~no-such-user/x"])
SECONDS = (7.5, "8", 8.0, ["soon", "0", "inf", True, [1]])
COUNT = (2, "3", 3, ["2.5", "0", True, [1]])
SWITCH = (False, "on", True, ["maybe", []])

# An argument, the text of a variable, its value, and invalid values. Invalid strings are also tried as variables.
TABLE = {
    **dict.fromkeys(["dir", "nats_server", "nats_credentials", "nats_cert", "nats_key"], PATH),
    **dict.fromkeys(["ack_wait", "append_deadline", "catch_up_timeout", "key_wait_limit"], SECONDS),
    **dict.fromkeys(["retention", "server_grace"], SECONDS),
    **dict.fromkeys(["max_calls", "loop_state_max_bytes", "max_queued_inputs", "max_depth"], COUNT),
    **dict.fromkeys(["max_children", "concurrency"], COUNT),
    **dict.fromkeys(["metrics", "legacy_step_events", "replay_waits"], SWITCH),
    "heartbeat": (2.0, "0.25", 0.25, ["30", "0", []]),
    "restart_limit": (1, "1000", 1000, ["0", "1001", None]),
    "replicas": (None, "5", 5, ["0", "6", []]),
    "durability": ("disk", "process", "process", ["memory", 1]),
    "visitor_right": ("talk", "run", "run", ["all", 1]),
    "namespace": (None, "team-a_1", "team-a_1", ["a.b", "a b", ">", 5]),
    "model_concurrency": ({"*": 2}, "a:b=8, *=16", {"a:b": 8, "*": 16}, ["8", "a=0", "a=many", 8, {"a": True}]),
    "unknown_errors": (("a.B",), "c.D, e.F,", ("c.D", "e.F"), ["Timeout", KeyError, [KeyError], ["a.B,c.D"]]),
    "secrets": (("A",), "SHOP_DSN", ("SHOP_DSN",), ["sk-hunter2", [None], {"A": "hunter2"}]),
}


@pytest.mark.rule("settings-have-one-order")
@pytest.mark.parametrize("name", Settings.model_fields)
def test_argument_wins_over_variable_over_default_and_a_bad_value_is_refused(name, monkeypatch, tmp_path):
    argument, text, value, invalid = TABLE[name]
    variable = f"AGENTBOOK_{name.upper()}"
    other = {"max_depth": 4} if name == "nats_cert" else {"nats_cert": "cert.pem"}
    omitted, given = Settings(**other), Settings(**other, **{name: argument})

    monkeypatch.setenv(variable, " \r")
    assert getattr(omitted.with_environment(), name) == Settings.model_fields[name].default
    assert getattr(given.with_environment(), name) == argument
    monkeypatch.setenv(variable, text)
    assert getattr(omitted.with_environment(), name) == value
    assert getattr(given.with_environment(), name) == argument
    assert getattr(Settings(**{name: text}), name) == value

    monkeypatch.chdir(tmp_path)
    for bad in invalid:
        with pytest.raises(ConfigError, match=name) as refusal:
            agentbook.open(settings=Settings(**{name: bad}))
        assert "hunter2" not in str(refusal.value)
        if isinstance(bad, str):
            monkeypatch.setenv(variable, bad)
            with pytest.raises(ConfigError, match=name):
                agentbook.open()
    assert not list(tmp_path.iterdir())


def test_url_and_folder_are_one_choice(monkeypatch):
    monkeypatch.setenv("AGENTBOOK_URL", "nats://company")
    monkeypatch.setenv("AGENTBOOK_DIR", "elsewhere")
    assert server_url(None, Settings(durability="process").with_environment().replace(ack_wait=5)) == "nats://company"
    assert server_url(None, Settings(dir=".agentbook").with_environment()) is None
    assert server_url("nats://own", Settings()) == "nats://own"


@pytest.mark.rule("a-literal-variable-opens-no-book")
@pytest.mark.parametrize(
    "text",
    [
        *['"store"', "'store'", '"store', "store'", ' "store"\r', "“store”", '""', "/srv/'my store'/book"],
        *["$HOME/store", "store-${USER}", "$(pwd)/store", "%APPDATA%\\store", "store # the book", "sto\rre"],
    ],
)
def test_folder_that_a_shell_would_have_read_differently_is_refused(text, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_DIR", text)
    with pytest.raises(ConfigError, match="AGENTBOOK_DIR has"):
        Settings().with_environment()
    assert Settings(dir=text).with_environment().dir == Path(text)


@pytest.mark.parametrize("text", ["/srv/o'neil/my book", "Project #2/book", "//host/c$/book", "100%/a%C3%A9", "~/b"])
def test_unusual_folder_is_accepted(text, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_DIR", f" {text}\r")
    assert Settings().with_environment().dir == Path(text).expanduser()


def test_blank_folder_is_not_the_working_directory():
    with pytest.raises(ConfigError, match="expected a path"):
        Settings(dir="")


@pytest.mark.rule("a-literal-variable-opens-no-book")
@pytest.mark.parametrize("text", ['"nats://me:hunter2@host"', "'host", "${NATS_URL}", "%NATS_URL%"])
def test_url_with_quotes_or_a_variable_is_refused_without_its_password(text, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_URL", text)
    with pytest.raises(ConfigError, match="AGENTBOOK_URL has") as refusal:
        url_from_environment()
    assert "hunter2" not in str(refusal.value)


def test_unknown_setting_is_refused():
    with pytest.raises(ConfigError, match="Unknown setting 'secret'"):
        Settings(secret="A")


@pytest.mark.rule("a-power-cut-loses-nothing")
def test_default_durability_is_disk() -> None:
    assert Settings().durability == "disk"


def test_url_is_read_from_a_file_unless_the_variable_is_set(monkeypatch, tmp_path):
    monkeypatch.delenv("AGENTBOOK_URL", raising=False)
    monkeypatch.setenv("AGENTBOOK_URL_FILE", str(file := tmp_path / "url"))
    for _missing_then_empty in range(2):
        with pytest.raises(ConfigError):
            url_from_environment()
        file.touch()
    file.write_text("nats://a:b@host\n")
    assert url_from_environment() == "nats://a:b@host"
    monkeypatch.setenv("AGENTBOOK_URL", "")
    assert url_from_environment() is None
