"""Parallel requests arrive in random orders, through a kill, a check, tries and forks. Each gets its own reply."""

import ast
import json
import random
import threading
import uuid
from contextlib import closing

import pytest
from support.deadlines import DEADLINE
from support.kernels import Kernel
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from support.tiers import times

from agentbook import Settings
from agentbook.jetstream.server import embedded

PATIENTS = ["Ada", "Bob", "Cy", "Di"]

NURSE = """
%load_ext agentbook
import agentbook, httpx2, json, urllib.request
from concurrent.futures import ThreadPoolExecutor

book = %agentbook up
client = httpx2.Client(timeout=None)

def tell(path, value):
    return json.load(urllib.request.urlopen(URL + path, json.dumps(value).encode()))

def ask(*messages):
    body = {"model": "m", "messages": messages, "tools": [{"type": "function", "function": {"name": "look"}}]}
    return client.post(URL + "/v1/chat/completions", json=body).json()["choices"][0]["message"]

def look(patient):
    return f"the file of {patient}"

[look] = agentbook.journaled_tools([look], read_only=["look"])

def read(patient):
    question = {"role": "user", "content": tell("/queue", patient)["question"]}
    reply = ask(question)
    tell("/arrived", patient)
    [call] = reply["tool_calls"]
    result = look(**json.loads(call["function"]["arguments"]))
    return ask(question, reply, {"role": "tool", "tool_call_id": call["id"], "content": result})["content"]

def answer(message, history):
    if not history:
        with ThreadPoolExecutor(len(PATIENTS)) as pool:
            history += pool.map(read, PATIENTS)
        tell("/findings", history)
    history.append(ask({"role": "user", "content": f"Sum up: {message} {history}"})["content"])
    return history[-1]

nurse = agentbook.FunctionAgent(answer)
"""


class Ward:
    """The provider. It also decides the wording of each question, and the order in which they leave.

    Attributes:
        sent: the patient of each request that it has received.
        findings: what each execution of the agent has found.
        unanswered: the patients whose requests it holds back.
    """

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.server = ModelServer(self._respond)
        self.server.routes = {"/queue": self._queue, "/arrived": self._arrive, "/findings": self._end_execution}
        self.questions = {patient: patient for patient in PATIENTS}
        self.sent = []
        self.findings = []
        self.unanswered = set()
        self._changed = threading.Condition()
        self.shuffle()

    def shuffle(self):
        with self._changed:
            self._waiting = self.random.sample(PATIENTS, len(PATIENTS))
            self.unanswered.clear()
            self._changed.notify_all()

    def check(self, sent):
        """Assert that each finding is about its own question and file, and who has cost a conversation."""
        right = [f"{self.questions[patient]}: the file of {patient}" for patient in PATIENTS]
        assert self.findings
        assert self.findings == [right] * len(self.findings)
        assert sorted(self.sent) == sorted(2 * list(sent))
        self.findings.clear()
        self.sent.clear()

    def _queue(self, body):
        patient = json.loads(body)
        with self._changed:
            assert self._changed.wait_for(lambda: self._waiting[:1] == [patient], DEADLINE)
        return {"question": self.questions[patient]}

    def _arrive(self, body):
        with self._changed:
            self._waiting[:] = [patient for patient in self._waiting if patient != json.loads(body)]
            self._changed.notify_all()
        return {}

    def _end_execution(self, body):
        self.findings.append(json.loads(body))
        self.shuffle()
        return {}

    def _respond(self, _, body):
        question, *later = [message.get("content") for message in body["messages"]]
        patient = question.split()[0]
        if patient not in PATIENTS:
            return Answer("Noted.")
        self.sent.append(patient)
        if later:
            return Answer(f"{question}: {later[-1]}")
        waiting = self._waiting
        self._arrive(json.dumps(patient))
        with self._changed:  # so that the requests overlap
            assert self._changed.wait_for(lambda: not waiting and patient not in self.unanswered, DEADLINE)
        return Answer(calls=(Call("look", {"patient": patient}, uuid.uuid4().hex),))


@pytest.fixture
def kernel(tmp_path):
    kernel = Kernel(tmp_path)
    yield kernel
    kernel.stop()
    embedded.down(Settings(dir=tmp_path / "store"), force=True)


@pytest.mark.rule("a-reply-belongs-to-its-request")
@pytest.mark.parametrize("seed", range(times(10)))
def test_each_request_gets_its_own_reply(kernel, seed):
    ward = Ward(seed)
    definitions = f"URL, PATIENTS = {ward.server.url!r}, {PATIENTS}\n{NURSE}"
    turn = "%%turn nurse --wait -o run\nRead the files."

    def execute(code, cell_id="other"):
        cell = kernel.execute(code, cellId=cell_id)
        assert not cell.errors

    def replies():
        return ast.literal_eval(kernel.value("[call.position for call in run.calls() if call.kind == 'model']"))

    with closing(ward.server):
        interrupted = ward.random.sample(PATIENTS, ward.random.randint(1, 3))
        ward.unanswered.update(interrupted)
        kernel.start()
        execute(definitions)
        execute(turn.replace("--wait ", ""), "ask")
        wait_until(lambda: len(replies()) == 2 * (len(PATIENTS) - len(interrupted)))
        kernel.stop()
        ward.shuffle()
        ward.sent.clear()
        kernel.start()
        execute(definitions)
        execute(turn, "ask")
        ward.check(sent=interrupted)

        execute(turn, "ask")  # a check
        ward.check(sent=[])

        turn += " Please."  # a try, which reuses equal requests
        execute(turn, "ask")
        ward.check(sent=[])

        execute("%followup --wait Who is alergic?", "more")
        execute("%followup --wait Who is allergic?", "more")  # a try, which copies the first answer
        ward.check(sent=[])

        execute(turn, "ask")
        for count in [0, *ward.random.choices(range(1, len(PATIENTS) + 1), k=5)]:
            edited = ward.random.sample(PATIENTS, count)
            ward.questions = {patient: patient + " today" * (patient in edited) for patient in PATIENTS}
            execute(f"run.fork({uuid.uuid4().hex!r}, at={replies()[-1]!r}).wait({DEADLINE})")
            ward.check(sent=edited)

        ward.questions = {patient: patient for patient in PATIENTS}
        for point in ward.random.sample(replies()[: 2 * len(PATIENTS)], 3):
            execute(f"run.fork({uuid.uuid4().hex!r}, at={point!r}).wait({DEADLINE})")
            request = kernel.value(f"str(run.calls().find({point!r}).request.messages)")
            [patient] = set(ward.sent)
            assert patient in request
            ward.sent.clear()
            ward.check(sent=[])
