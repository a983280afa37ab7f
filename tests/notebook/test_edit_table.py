"""A finished ``%%turn`` cell shows what the current code and data do, and pays nothing if they have not changed.

`support/edit_rows.py` has the edits. Those that need LangChain are in `soak/libraries/test_edit_table.py`.
"""

import pytest
from support.edit_rows import NEW_EFFECTS, ROWS
from support.edit_table import shared_notebook


def cases(rows):
    return [pytest.param(row, id=row.name) for row in rows]


@pytest.fixture(scope="module")
def notebook(request, tmp_path_factory):
    with shared_notebook(request, tmp_path_factory.mktemp("notebook")) as shared:
        yield shared


@pytest.mark.rule("changed-data-asks-before-an-effect")
@pytest.mark.parametrize("row", cases(NEW_EFFECTS))
def test_a_new_effect_that_no_edit_has_caused_waits_for_an_approval(notebook, row):
    notebook.check(row)


@pytest.mark.rule("a-cell-reads-again")
@pytest.mark.parametrize("row", cases(ROWS))
@pytest.mark.sampled
def test_a_cell_gives_the_current_answer_or_names_what_it_has_kept(notebook, row):
    notebook.check(row)
