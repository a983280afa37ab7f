"""A real IPython kernel in a process of its own, driven as a front end drives it."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import psutil
import zmq
from jupyter_client.manager import KernelManager
from jupyter_client.session import Session

from agentbook.base import system
from support.deadlines import DEADLINE

TESTS = Path(__file__).parents[1]
WIDGET = "application/vnd.jupyter.widget-view+json"
_CARDS = "Card|Experiment|Laboratory"
OUTPUTS = ("stream", "display_data", "update_display_data", "execute_result", "error", "clear_output")

FORGET = """
from agentbook.cell_identity import executed_cells, matching, saved_cells
from agentbook.notebook import cell_requests, receipts
for known in (cell_requests._claims, receipts._made, receipts._unsaved, book.core.run_of_cell):
    known.clear()
for known in (matching.first_cells, matching.starting_cells, executed_cells.deleted_cells):
    known.clear()
cell_requests.conversations.__init__()
saved_cells.editor.__init__()
book.last_run = None
"""
"""A cell that empties what a kernel knows of cells and runs, as a restart does, in far less time."""


@dataclass(frozen=True)
class Heard:
    """A message of the kernel's to every front end, and when it came."""

    at: float
    kind: str
    parent: str
    content: dict

    def __repr__(self) -> str:
        # Short: an assertion shows a list of them.
        return f"{self.kind} {str(self.content)[:80]}"


class Kernel:
    """One kernel, with a folder of its own: the store, the ledger and the gates of its tools are in it.

    Attributes:
        folder: working directory of the kernel.
        heard: every message on IOPub so far.
    """

    def __init__(self, folder: Path, python: str = sys.executable, **environment: str) -> None:
        self._python = python
        self.folder = folder
        self.heard: list[Heard] = []
        self.gates = folder / "gates"
        self.gates.mkdir(parents=True, exist_ok=True)
        self._environment = {
            **os.environ,
            "AGENTBOOK_DIR": str(folder / "store"),
            "AGENTBOOK_DURABILITY": "process",
            "AGENTBOOK_SERVER_GRACE": "2",
            "GATES": str(self.gates),
            "IPYTHONDIR": str(folder / "ipython"),
            "LEDGER": str(folder / "ledger"),
            **environment,
        }
        path = [environment.get("PYTHONPATH", ""), os.environ.get("PYTHONPATH", ""), str(TESTS.parent), str(TESTS)]
        self._environment["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        if python == sys.executable:
            self._python, self._environment = system.interpreter(self._environment)
        self._replies: dict[str, dict] = {}
        self._news = threading.Condition()
        self._process: subprocess.Popen | None = None
        self._open = False

    def start(self) -> Kernel:
        """Start the kernel's process and connect to it."""
        # The kernel picks its own ports and writes the file. A port picked here could be taken before it is bound.
        file = self.folder / f"kernel-{time.monotonic_ns()}.json"
        # A session of its own, as Jupyter starts it: an interrupt goes to the whole group.
        with (self.folder / "kernel.log").open("ab") as log:
            self._process = subprocess.Popen(
                [self._python, "-m", "ipykernel_launcher", "-f", str(file), "--colors=nocolor"],
                cwd=self.folder,
                env=self._environment,
                start_new_session=True,
                stdout=log,
                stderr=log,
            )
        return self._connect(self.until(lambda: self._connection_info(file)))

    def _connect(self, ports: dict) -> Kernel:
        self._session = Session(key=ports["key"].encode())
        self._context = zmq.Context()
        self._shell = self._context.socket(zmq.DEALER)
        self._stdin = self._context.socket(zmq.DEALER)
        for socket, port in ((self._stdin, "stdin_port"), (self._shell, "shell_port")):
            socket.identity = self._session.bsession  # a prompt goes to the client that has sent the cell
            socket.connect(f"tcp://127.0.0.1:{ports[port]}")
        self._open = True
        self._listening = threading.Thread(target=self._listen, args=(ports["iopub_port"],), daemon=True)
        self._listening.start()
        self.until(self._answers)
        return self

    def _check_alive(self) -> None:
        assert self._process is not None
        assert self._process.poll() is None, f"the kernel has exited: {(self.folder / 'kernel.log').read_text()}"

    def _connection_info(self, file: Path) -> dict | None:
        self._check_alive()
        with suppress(FileNotFoundError, json.JSONDecodeError):  # the kernel has not finished writing it
            return json.loads(file.read_text())
        return None

    def _answers(self) -> bool:
        """True once both ways are open: what is published before we are subscribed is lost."""
        self._check_alive()
        self._session.send(self._shell, "kernel_info_request", {})
        return bool(self._shell.poll(500)) and bool(self._take()) and any(each.kind == "status" for each in self.heard)

    @property
    def pid(self) -> int:
        """The kernel's process."""
        assert self._process is not None
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def begin(
        self, code: str, *, allow_stdin: bool | None = None, sent_at: datetime | None = None, **metadata: object
    ) -> Cell:
        """Hand a cell to the kernel, and do not wait for it. `sent_at` replaces the time in the message's header."""
        request = {
            "code": code,
            "silent": False,
            "store_history": True,
            "user_expressions": {},
            "stop_on_error": False,
        }
        if allow_stdin is not None:  # False identifies a program such as nbclient
            request["allow_stdin"] = allow_stdin
        message = self._session.msg("execute_request", request, metadata=metadata)
        if sent_at is not None:
            message["header"]["date"] = sent_at
        self._session.send(self._shell, message)
        return Cell(self, message["header"]["msg_id"])

    def execute(self, code: str, seconds: float = DEADLINE, **metadata: object) -> Cell:
        """Execute a cell to its end."""
        return self.begin(code, **metadata).wait(seconds)

    def value(self, expression: str) -> str:
        """What an expression's value is shown as."""
        cell = self.execute(expression)
        assert not cell.errors, cell.errors
        return cell.result["text/plain"]

    def prompt(self) -> dict:
        """Wait for the kernel's next input request."""
        self.until(lambda: self._stdin.poll(20))
        return self._session.recv(self._stdin)[1]

    @property
    def is_prompting(self) -> bool:
        return bool(self._stdin.poll(0))

    def type(self, prompt: dict | None, line: str) -> None:
        """Answer an input request. Some front ends do not say which one."""
        self._session.send(self._stdin, "input_reply", {"value": line}, parent=prompt)

    def interrupt(self) -> None:
        """The stop button."""
        os.killpg(self.pid, signal.SIGINT)

    def signal_tree(self, number: int) -> None:
        """Signal each descendant and then the kernel. VS Code interrupts with SIGINT, and restarts with SIGTERM."""
        self.signal_descendants(number)
        os.kill(self.pid, number)

    def signal_descendants(self, number: int) -> None:
        for process in psutil.Process(self.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def died(self, seconds: float = DEADLINE) -> int:
        """Wait until the kernel's process has ended by itself; its return code."""
        assert self._process is not None
        return self._process.wait(seconds)

    def stop(self) -> None:
        """SIGKILL, with nothing told to the kernel before; `start` begins another one."""
        if self._process is None:
            return
        self._process.kill()
        self._process.wait()
        self._process = None
        self._disconnect()

    def _disconnect(self) -> None:
        if self._open:
            self._open = False
            self._listening.join()
            self._context.destroy(linger=0)

    def open_gate(self, name: str) -> None:
        """Let the tool go on that waits for it."""
        (self.gates / name).touch()

    def send(self, comm: str, content: dict) -> None:
        """What a view of a widget sends."""
        comm, _, part = comm.partition("/")
        data = {"method": "custom", "content": {**content, "part": part} if part else content}
        self._session.send(self._shell, "comm_msg", {"comm_id": comm, "data": data})

    def set_state(self, comm: str, state: dict) -> None:
        """Set the traits of a widget from the front end."""
        self._session.send(self._shell, "comm_msg", {"comm_id": comm, "data": {"method": "update", "state": state}})

    def close_comm(self, comm: str) -> None:
        """Close a widget from the front end."""
        self._session.send(self._shell, "comm_close", {"comm_id": comm, "data": {}})

    def told(self, comm: str) -> list[dict]:
        """What the views of a widget were sent so far."""
        mine = [each.content for each in list(self.heard) if each.kind == "comm_msg"]
        comm, _, part = comm.partition("/")
        sent = [each["data"] for each in mine if each["comm_id"] == comm]
        told = [dict(data["content"]) for data in sent if data.get("method") == "custom"]
        return [each for each in told if each.pop("part", "") == part]

    def outputs(self, cell: str) -> list[Heard]:
        """What came out in a cell so far."""
        return [each for each in list(self.heard) if each.parent == cell and each.kind in OUTPUTS]

    def until(self, condition, seconds: float = DEADLINE):
        """Wait until a condition on what was heard is true, and return its value."""
        end = time.monotonic() + seconds
        while not (value := condition()):
            # In slices: the effect may also be a file, which nobody tells us about.
            with self._news:
                self._news.wait(0.02)
            assert time.monotonic() < end, f"not within {seconds:g} s; the last messages: {self.heard[-6:]}"
        return value

    def reply(self, cell: str, seconds: float) -> dict:
        """The kernel's reply to a cell."""
        end = time.monotonic() + seconds
        while cell not in self._replies:
            if self._shell.poll(200):
                self._take()
            assert time.monotonic() < end, f"no reply within {seconds:g} s; heard: {self.heard[-6:]}"
        return self._replies[cell]

    def _take(self) -> dict:
        _, message = self._session.recv(self._shell)
        self._replies[message["parent_header"]["msg_id"]] = message["content"]
        return message

    def _listen(self, port: int) -> None:
        socket = self._context.socket(zmq.SUB)
        socket.subscribe(b"")
        socket.connect(f"tcp://127.0.0.1:{port}")
        while self._open:
            if socket.poll(100):
                _, message = self._session.recv(socket)
                parent = message["parent_header"].get("msg_id", "")
                with self._news:
                    self.heard.append(Heard(time.monotonic(), message["msg_type"], parent, message["content"]))
                    self._news.notify_all()
        socket.close(linger=0)


class ManagedKernel(Kernel):
    """A kernel that Jupyter's own manager starts and restarts."""

    def start(self) -> Kernel:
        self._manager = KernelManager(connection_file=str(self.folder / f"kernel-{time.monotonic_ns()}.json"))
        self._log = (self.folder / "kernel.log").open("ab")
        self._manager.start_kernel(cwd=self.folder, env=self._environment, stdout=self._log, stderr=self._log)
        return self._attach()

    def _attach(self) -> Kernel:
        self._process = self._manager.provisioner.process
        self.heard.clear()
        return self._connect(json.loads(Path(self._manager.connection_file).read_text()))

    def restart(self, *, killed: bool = False) -> None:
        """Restart Kernel, which starts with an interrupt. With `killed`, SIGKILL comes first."""
        if killed:
            self._manager.signal_kernel(signal.SIGKILL)
            self.died()
        self._manager.restart_kernel(now=killed)
        self._disconnect()
        self._attach()

    def stop(self) -> None:
        super().stop()
        self._manager.shutdown_kernel(now=True)
        self._log.close()


class Cell:
    """A cell that was handed to a kernel."""

    def __init__(self, kernel: Kernel, message: str) -> None:
        self.kernel = kernel
        self.message = message

    def wait(self, seconds: float = DEADLINE) -> Cell:
        """Wait for its end."""
        self.kernel.reply(self.message, seconds)
        self.kernel.until(lambda: self.has_ended, seconds)
        return self

    def is_running_after(self, seconds: float) -> bool:
        """Give a blocked cell the chance to end, and return True if it has not."""
        time.sleep(seconds)
        return not self.has_ended

    @property
    def has_ended(self) -> bool:
        newest_first = self.kernel.heard[::-1]
        mine = (each for each in newest_first if each.parent == self.message and each.kind == "status")
        return any(each.content["execution_state"] == "idle" for each in mine)

    @property
    def outputs(self) -> list[Heard]:
        """What came out in it so far, and nowhere else."""
        return self.kernel.outputs(self.message)

    @property
    def text(self) -> str:
        """What was printed in it."""
        return "".join(each.content["text"] for each in self.outputs if each.kind == "stream")

    @property
    def errors(self) -> list[str]:
        """The text of each error in it, as it is shown."""
        return ["\n".join(each.content["traceback"]) for each in self.outputs if each.kind == "error"]

    @property
    def refusal(self) -> str:
        """Its errors, and a magic's `UsageError`, which IPython only prints."""
        return "".join([*self.errors, self.text.partition("UsageError: ")[2]])

    @property
    def result(self) -> dict[str, str]:
        """Its value, by MIME type."""
        return next(each.content["data"] for each in self.outputs if each.kind == "execute_result")

    @property
    def card(self) -> str:
        """The text of its card, as the notebook would save it now."""
        saved = [output for output in self.outputs if output.kind.endswith("display_data")]
        return saved[-1].content["data"]["text/plain"]

    @property
    def answer(self) -> str:
        """The first line of the last message in its card."""
        return re.findall(r"^\S+ · turn .*\n    (.*)", self.card, re.MULTILINE)[-1]

    @property
    def displays(self) -> list[dict]:
        """What was displayed in it."""
        return [each.content for each in self.outputs if each.kind == "display_data"]

    @property
    def widget(self) -> str:
        """The comm of the timeline that it shows, with its part."""
        return f"{self.chat}/timeline" if self.cards else f"{self._comm('LoadedRun')}/timeline"

    @property
    def batch(self) -> str:
        """The comm of the batch's card that it shows."""
        return self._comm("Batch")

    @property
    def dashboard(self) -> str:
        """The comm of the dashboard that it shows."""
        return self._comm("Dashboard")

    @property
    def graph(self) -> str:
        """The comm of the live graph that it shows."""
        return f"{self.chat}/graph"

    @property
    def chat(self) -> str:
        """The comm of the chat that it shows."""
        return self._comm(_CARDS)

    @property
    def laboratory(self) -> str:
        """The comm of the crash laboratory's bar that it shows."""
        return f"{self.chat}/laboratory"

    @property
    def cards(self) -> list[str]:
        """The comms of the cards that it shows."""
        return self._comms(_CARDS)

    def _comm(self, kind: str) -> str:
        (comm,) = self._comms(kind)
        return comm

    def _comms(self, kind: str) -> list[str]:
        """The comms of its widgets of this kind, such as ``Card`` for `CardWidget`."""
        opened = [each.content for each in list(self.kernel.heard) if each.kind == "comm_open"]
        classes = {each["comm_id"]: each["data"]["state"].get("_anywidget_id", "") for each in opened}
        shown = [each["data"][WIDGET]["model_id"] for each in self.displays if WIDGET in each["data"]]
        return [comm for comm in shown if re.search(rf"\.({kind})Widget$", classes[comm])]
