"""A book's settings, with defaults from the environment."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Literal, get_args

from agentbook.base.errors import ConfigError

Durability = Literal["disk", "process"]
VisitorRight = Literal["talk", "run"]

_PREFIX = "AGENTBOOK_"
_NAMESPACE = re.compile(r"[A-Za-z0-9_-]{1,32}")
_SWITCH = {"1": True, "true": True, "on": True, "0": False, "false": False, "off": False}


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """A book's settings. Each field can also be set with the environment variable ``AGENTBOOK_<NAME>``.

    Attributes:
        dir: The folder for the embedded server and its store.
        durability: ``disk`` fsyncs before every acknowledgement and survives power loss. ``process`` is faster, and
            survives only process crashes.
        namespace: A prefix for all stream, bucket, subject and consumer names, so that books can share a server.
        ack_wait: Seconds without a heartbeat before a task is redelivered to another worker.
        heartbeat: Seconds between heartbeats. Defaults to a third of `ack_wait`.
        append_deadline: Seconds that a call such as `start` waits for the server. Runs in progress wait indefinitely.
        catch_up_timeout: Seconds that an unsafe call waits for a stalled replay before the run halts.
        key_wait_limit: Seconds for which a run may hold an effect key before the runs that wait for the key halt.
        restart_limit: The number of consecutive claims without progress after which a run halts (1 to 1000).
        max_calls: The maximum number of calls in one turn.
        loop_state_max_bytes: The maximum size of the state of a handler without a journal, in bytes.
        max_queued_inputs: The maximum number of inputs queued for one agent or handler in a run.
        max_depth: The maximum nesting depth of sub-agents.
        max_children: The maximum number of child runs per run.
        retention: Seconds for which a finished run is kept.
        server_grace: Seconds that the embedded server keeps running after its last client exits.
        concurrency: The maximum number of tasks that a book executes at once.
        replicas: The number of replicas of new streams (1 to 5). By default, 3 if the servers can hold them, else 1.
        model_concurrency: The maximum number of concurrent requests in this process, by model name. The name ``*``
            applies to each other model. In the environment: ``openai:gpt-6.1-terra=8,*=16``.
        unknown_errors: Qualified names of exception classes that mean a call's outcome is unknown.
        secrets: Names of environment variables whose values are redacted from records.
        metrics: Report the book's metrics to OpenTelemetry's meter provider.
        legacy_step_events: Accept lifecycle events that carry no identity.
        replay_waits: Replay code from the start after every wait, as after a crash. Use this to test that your code is
            deterministic.
        visitor_right: What a visitor of Voilà or ``marimo run`` may do in a widget. ``talk`` is to read, chat, steer,
            stop, answer, approve and deny. ``run`` adds all other controls, such as forks and a higher budget.

    Raises:
        ConfigError: A value is out of range.

    Example:
        >>> Settings(durability="process", ack_wait=6).heartbeat_every
        2.0
    """

    dir: Path = Path(".agentbook")
    durability: Durability = "disk"
    namespace: str | None = None
    ack_wait: float = 30.0
    heartbeat: float | None = None
    append_deadline: float = 30.0
    catch_up_timeout: float = 15.0
    key_wait_limit: float = 600.0
    restart_limit: int = 5
    max_calls: int = 256
    loop_state_max_bytes: int = 256 * 1024
    max_queued_inputs: int = 1000
    max_depth: int = 8
    max_children: int = 100
    retention: float = 30 * 86400.0
    server_grace: float = 60.0
    concurrency: int = 64
    replicas: int | None = None
    model_concurrency: Mapping[str, int] = field(default_factory=dict[str, int], hash=False)
    unknown_errors: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    metrics: bool = False
    legacy_step_events: bool = False
    replay_waits: bool = False
    visitor_right: VisitorRight = "talk"

    def __post_init__(self) -> None:
        object.__setattr__(self, "dir", Path(self.dir))  # accept a string, as `open` does
        if self.durability not in get_args(Durability):
            raise ConfigError(f"durability must be 'disk' or 'process', not {self.durability!r}")
        if self.visitor_right not in get_args(VisitorRight):
            raise ConfigError(f"visitor_right must be 'talk' or 'run', not {self.visitor_right!r}")
        if not 1 <= self.restart_limit <= 1000:
            raise ConfigError(f"restart_limit must be from 1 to 1000, not {self.restart_limit}")
        if self.replicas is not None and not 1 <= self.replicas <= 5:
            raise ConfigError(f"replicas must be from 1 to 5, not {self.replicas}")
        for name in ("ack_wait", "append_deadline", "catch_up_timeout", "key_wait_limit", "retention", "server_grace"):
            if not 0 < getattr(self, name) < math.inf:
                raise ConfigError(f"{name} must be a positive number of seconds, not {getattr(self, name)}")
        if self.heartbeat is not None and not 0 < self.heartbeat < self.ack_wait:
            raise ConfigError(
                f"heartbeat must be a positive number of seconds below ack_wait ({self.ack_wait:g}), not "
                f"{self.heartbeat}"
            )
        for name in (setting.name for setting in fields(self) if setting.type == "int"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1, not {getattr(self, name)}")
        if not all(type(limit) is int and limit >= 1 for limit in self.model_concurrency.values()):
            raise ConfigError(f"model_concurrency must be at least 1 for each model, not {self.model_concurrency}")
        if self.namespace is not None and not _NAMESPACE.fullmatch(self.namespace):
            raise ConfigError(f"namespace must be 1 to 32 letters, digits, '-' or '_', not {self.namespace!r}")

    @property
    def heartbeat_every(self) -> float:
        """The effective heartbeat interval, in seconds."""
        return self.heartbeat if self.heartbeat is not None else self.ack_wait / 3

    @property
    def grace_period(self) -> float:
        """Seconds that in-flight unsafe calls get to finish on `close()`, a timeout or a rollback. At most 10."""
        return min(10.0, self.ack_wait)

    @classmethod
    def from_environment(cls, environ: Mapping[str, str] | None = None) -> Settings:
        """Build settings from the ``AGENTBOOK_*`` variables. Unset and empty variables keep their defaults.

        Raises:
            ConfigError: A variable cannot be parsed, or its value is out of range.

        Example:
            >>> Settings.from_environment({"AGENTBOOK_ACK_WAIT": "5"}).ack_wait
            5.0
        """
        if environ is None:
            environ = os.environ
        overrides: dict[str, object] = {}
        for setting in fields(cls):
            variable = _PREFIX + setting.name.upper()
            text = environ.get(variable, "").strip()
            if text:
                overrides[setting.name] = _parse(variable, text, str(setting.type))
        return replace(cls(), **overrides)  # pyright: ignore[reportArgumentType] - parsed by each field's own type


def url_from_environment() -> str | None:
    """Return ``AGENTBOOK_URL`` if it is set, otherwise the contents of the file that ``AGENTBOOK_URL_FILE`` names."""
    url = os.environ.get(f"{_PREFIX}URL")
    path = os.environ.get(f"{_PREFIX}URL_FILE")
    if url is not None or not path:
        return (url or "").strip() or None
    try:
        url = Path(path).read_text("utf-8", "replace").strip()
    except OSError as error:
        raise ConfigError(f"Cannot read the file that {_PREFIX}URL_FILE names: {error.strerror}.") from None
    if not url:  # the embedded server would silently be another book
        raise ConfigError(f"{_PREFIX}URL_FILE names an empty file. Write the server's URL to {path}.")
    return url


def _parse(variable: str, text: str, annotation: str) -> object:
    expected, parse = _PARSERS.get(annotation.removesuffix(" | None"), ("string", str))
    try:
        return parse(text)
    except (ValueError, KeyError):
        raise ConfigError(f"{variable}={text!r} is not a valid {expected}") from None


def _limits(text: str) -> dict[str, int]:
    limits: dict[str, int] = {}
    for part in text.split(","):
        name, limit = part.rsplit("=", 1)
        limits[name.strip()] = int(limit)
    return limits


_PARSERS: dict[str, tuple[str, Callable[[str], object]]] = {
    "bool": ("bool", lambda text: _SWITCH[text.lower()]),
    "int": ("int", int),
    "float": ("float", float),
    "tuple[str, ...]": ("list", lambda text: tuple(part.strip() for part in text.split(",") if part.strip())),
    "Mapping[str, int]": ("list of MODEL=NUMBER", _limits),
}
"""The expected format and the parser of a variable, by the annotation of its setting."""
