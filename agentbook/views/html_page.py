"""A run as a standalone HTML page, as written by `agentbook demo --html`."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

from agentbook.views import html
from agentbook.views.graph_formats import Graph
from agentbook.views.timeline import Timeline


def page(
    title: str,
    timeline: Timeline,
    graph: Graph,
    *,
    paragraphs: Sequence[str] = (),
    claims: Sequence[tuple[bool, str]] = (),
    ledger: Sequence[str] = (),
) -> str:
    """Render a page without scripts or external resources.

    Args:
        claims: whether each guarantee held, and its description.
        ledger: the effects that were counted outside the journal.
    """
    held = "".join(f'<li class="{"yes" if holds else "no"}">{escape(text)}</li>' for holds, text in claims)
    parts = [
        f'<!doctype html><html lang="en"><head><meta charset="utf-8"><title>{escape(title)}</title>',
        f'<meta name="viewport" content="width=device-width"><style>{html.css("page")}</style></head><body>',
        f"<h1>{escape(title)}</h1>",
        *(f"<p>{escape(text)}</p>" for text in paragraphs),
        f"<h2>Guarantees</h2><ul>{held}</ul>" if claims else "",
        f"<h2>Timeline</h2>{timeline.to_html()}",
        f"<h2>Graph</h2>{html.figure('Graph', graph.to_html(), 'graph')}",
        f"<h2>Counted outside the journal</h2><pre>{escape(chr(10).join(ledger))}</pre>" if ledger else "",
    ]
    return "".join(parts) + "</body></html>"
