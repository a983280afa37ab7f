"""Inputs and the journal through the package that openapi-python-client has generated, and nothing else."""

import json
import sys

from agentbook_client import AuthenticatedClient, models
from agentbook_client.api.answers import approve_call
from agentbook_client.api.inputs import get_input, submit_input, withdraw_input
from agentbook_client.api.journal import check_run, export_run, follow_journal, get_costs, get_graph, read_journal
from agentbook_client.api.runs import cancel_run, delete_run, get_run, list_runs, start_run

client = AuthenticatedClient(sys.argv[1], token=sys.argv[2], raise_on_unexpected_status=True)


def expect(status, operation, *path, **more):
    answer = operation.sync_detailed(*path, client=client, **more)
    assert answer.status_code == status, answer
    return answer.parsed


def say(status, run, request_id, text, mode="steer"):
    body = models.InputRequest(request_id, models.InputRequestMode(mode), {"text": text})
    return expect(status, submit_input, run, "agent", body=body)


for status, run in ((201, "a"), (200, "a"), (201, "b")):
    expect(status, start_run, body=models.StartRequest(run, "payer", "pay it"))
    expect(200, get_run, run, wait="30s")
assert expect(409, start_run, body=models.StartRequest("a", "payer", "other")).code == "run_conflict"
assert [each.run_id for each in expect(200, list_runs, agent="payer", limit=2).runs] == ["b", "a"]

assert say(201, "a", "msg-42", "use the staging database").state == "queued"
repeat = say(200, "a", "msg-42", "something else")
assert (repeat.differs, repeat.content) == (True, {"text": "use the staging database"})
say(201, "a", "next", "and then?", "follow_up")
say(201, "a", "mistake", "drop it")
assert say(429, "a", "one too many", "…").code == "inputs_full"
expect(204, withdraw_input, "a", "agent", "mistake")
expect(404, get_input, "a", "agent", "never sent")

expect(200, approve_call, "a", expect(200, get_run, "a").pending[0].subject, body=models.ApprovalRequest(True))
states = [expect(200, get_input, "a", "agent", each, wait="30s").state for each in ("msg-42", "next", "mistake")]
assert states == ["done", "done", "withdrawn"], states
assert expect(409, withdraw_input, "a", "agent", "msg-42").code == "placed"
assert expect(200, get_run, "a", wait="30s").output == "anything else?"
assert say(409, "a", "late", "…").code == "ended"

say(201, "b", "unread", "…")
expect(202, cancel_run, "b")
assert expect(200, get_input, "b", "agent", "unread", wait="30s").state == "unanswered"
expect(204, delete_run, "b")

page, records = models.JournalPage([], 1, False), []
while not page.ended:
    page = expect(200, read_journal, "a", "agent", from_=page.next_, limit=4)
    records += page.records
assert [each["request_id"] for each in records if each.kind == "input.placed"] == ["msg-42", "next"]
assert [each["action"] for each in records if each.kind == "commit"] == ["continue", "continue", "complete"]

stream = expect(200, follow_journal, "a", "agent", last_event_id=str(records[2].seq))
*rest, _end = [json.loads(line[5:]) for line in stream.splitlines() if line.startswith("data:")]
assert [models.JournalRecord.from_dict(each) for each in rest] == records[3:]
expect(204, follow_journal, "a", "agent", last_event_id=str(records[-1].seq))

assert expect(200, check_run, "a").ok
assert expect(200, get_costs, "a").total.requests == 3
assert "pay" in expect(200, get_graph, "a")
assert expect(200, export_run, "a").payload.read().startswith(b'{"agentbook"')
