"""Notebook 07 as nbconvert's HTML, in a browser without a network."""

from __future__ import annotations

import subprocess
import sys

from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.jupyter_lab import ROOT


def test_the_static_timeline_shows_without_a_network(tmp_path, browser, shoot):
    command = [sys.executable, "-m", "nbconvert", "--to", "html", "--output-dir", str(tmp_path)]
    command += [str(ROOT / "notebooks/07_the_agent_you_have.ipynb")]
    subprocess.run(command, check=True, capture_output=True)
    context = browser.new_context(offline=True, viewport={"width": 1200, "height": 900})
    page = context.new_page()
    page.set_default_timeout(BROWSER_DEADLINE_MS)
    page.goto((tmp_path / "07_the_agent_you_have.html").as_uri(), wait_until="domcontentloaded")
    saved = page.locator(".agentbook-saved .agentbook-chat")
    expect(saved).to_have_count(3)
    expect(saved.nth(1).locator(".ab-handover")).to_be_visible()
    for tab, content in (("Timeline", "th.ab-fenced"), ("Graph", ".ab-drawing img")):
        saved.nth(1).get_by_text(tab, exact=True).click()
        expect(saved.nth(1).locator(content)).to_be_visible()
    expect(page.get_by_text("<live card>").first).not_to_be_visible()
    saved.nth(1).scroll_into_view_if_needed()
    shoot(page, "03-html")
    context.close()
