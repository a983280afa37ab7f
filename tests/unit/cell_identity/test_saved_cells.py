"""Which cell of the saved file an execution in VS Code is."""

from __future__ import annotations

import json

import pytest
from support.vs_code import uri_of

from agentbook.cell_identity.saved_cells import Editor, Match

SAVED = {"setup": "x = 1", "turn": "%%turn a\r\nhi\n", "yes": "%followup yes", "again": "%followup yes"}


@pytest.fixture
def notebook(tmp_path):
    path = tmp_path / "shop.ipynb"
    cells = [{"id": id_, "cell_type": "code", "source": [source]} for id_, source in SAVED.items()]
    path.write_text(json.dumps({"cells": cells}), encoding="utf-8")
    return path


def last_match(notebook, *executions):
    """Return the last cell's match, or else the id that is inferred from its place."""
    editor = Editor()
    for message, (number, source, *session) in enumerate(executions):
        uri = uri_of(notebook, number)
        header = {"session": session, "msg_id": message}
        editor.note({"header": header, "metadata": {"cellId": uri}, "content": {"code": source}})
        id_ = editor.id_of(uri, notebook)
    return editor.match(uri, notebook) or id_


CASES = {
    "in its place": ([(1, "%%turn a\nhi")], Match("turn", is_certain=True)),
    "moved": ([(3, "%%turn a\nhi")], Match("turn", is_certain=True)),
    "perhaps an unsaved copy": ([(7, "%%turn a\nhi")], Match("turn", is_certain=False)),
    "a copy of an executed cell": ([(1, "%%turn a\nhi"), (4, "%%turn a\nhi")], None),
    "the original after its copy": ([(4, "%%turn a\nhi"), (1, "%%turn a\nhi")], Match("turn", is_certain=True)),
    "an edited copy": ([(4, "%%turn a\nhi"), (4, "%%turn a\nho")], None),
    "one of two equal cells": ([(3, "%followup yes")], Match("again", is_certain=True)),
    "equal cells that have moved": ([(0, "%%turn a\nhi"), (3, "%followup yes")], None),
    "edited since": ([(2, "%followup yes"), (2, "print(1)")], Match("yes", is_certain=True)),
    "edited before": ([(0, "x = 1"), (1, "%%turn a\nho")], "turn"),
    "edited before, among moved cells": ([(2, "x = 1"), (1, "%%turn a\nho")], None),
    "another magic in its place": ([(1, "%followup no")], None),
    "new": ([(4, "%%turn a\nho")], None),
    "opened again": ([(2, "%followup yes"), (2, "%%turn a\nhi", "later")], Match("turn", is_certain=True)),
}


@pytest.mark.parametrize(("executions", "expected"), CASES.values(), ids=list(CASES))
def test_a_cell_is_found_by_its_source_and_its_number(notebook, executions, expected):
    assert last_match(notebook, *executions) == expected


@pytest.mark.parametrize("text", ["", '{"cells": [{"id"', "[]", '{"cells": [1]}', '{"cells": [{"id": "a"}]}', "\udcff"])
def test_a_damaged_file_has_no_cells(notebook, text):
    notebook.write_text(text, encoding="utf-8", errors="surrogateescape")
    assert last_match(notebook, (0, "x = 1")) is None
