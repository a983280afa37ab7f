"""Records the README's animation in JupyterLab: `make pictures`. Not a part of the suite.

The frames are those that Chromium paints while the first cell of the tutorial runs. Only the pointer is added.
"""

from __future__ import annotations

import io
from base64 import b64decode
from itertools import pairwise

from PIL import Image
from playwright.sync_api import expect
from support.jupyter_lab import ROOT

RECORDING = ROOT / ".github/first-run.gif"
WINDOW = {"width": 1060, "height": 1050}
MAX_BYTES = 2_000_000
FRAME_SECONDS = 0.08
LONGEST_FRAME_MS = 2000
LAST_FRAME_MS = 4000

ONLY_THE_FIRST_CELL = """
.jp-CodeCell ~ .jp-Cell, .jp-cell-toolbar, .jp-Notebook-footer, .jp-OutputArea-child:has(.jp-RenderedText) {
  display: none !important;
}
.jp-Cell { outline: none !important; box-shadow: none !important; }
"""
POINTER = """() => {
  const pointer = document.body.appendChild(document.createElement("div"));
  pointer.style = `position: fixed; z-index: 9999; left: 500px; top: 1100px; width: 22px; height: 22px; margin: -11px;
    border: 2px solid white; border-radius: 50%; background: #0007; pointer-events: none; transition: all 0.5s`;
  addEventListener("mousemove", ({ x, y }) => Object.assign(pointer.style, { left: `${x}px`, top: `${y}px` }));
}"""


def start_filming(page):
    """Return a list to which each painted frame is added, as its time and its PNG."""
    frames = []
    session = page.context.new_cdp_session(page)

    def keep(frame):
        frames.append((frame["metadata"]["timestamp"], b64decode(frame["data"])))
        session.send("Page.screencastFrameAck", {"sessionId": frame["sessionId"]})

    session.on("Page.screencastFrame", keep)
    session.send("Page.startScreencast", {"format": "png"})
    return frames


def press_slowly(button):
    """Leave the viewer time to read, and to follow the pointer."""
    button.wait_for()
    button.page.wait_for_timeout(1200)
    button.hover()
    button.page.wait_for_timeout(800)
    button.click()
    button.page.mouse.move(20, button.page.viewport_size["height"] / 3)


def save(frames, area):
    newest_by_slot = {int(time / FRAME_SECONDS): png for time, png in sorted(frames)}
    pictures = [Image.open(io.BytesIO(png)).convert("RGB").crop(area) for png in newest_by_slot.values()]
    gaps = [(later - slot) * FRAME_SECONDS * 1000 for slot, later in pairwise(newest_by_slot)]
    durations = [min(gap, LONGEST_FRAME_MS) for gap in gaps]

    # With one palette for all frames, the file stores only the pixels that change.
    samples = pictures[::-4]
    width, height = pictures[0].size
    strip = Image.new("RGB", (width, height * len(samples)))
    for number, picture in enumerate(samples):
        strip.paste(picture, (0, number * height))
    palette = strip.quantize(255, Image.Quantize.MAXCOVERAGE, kmeans=1)
    reduced = [picture.quantize(palette=palette, dither=Image.Dither.NONE) for picture in pictures]
    # Where animations are turned off, only the first frame is shown, so that is a copy of the last.
    durations = [100, *durations, LAST_FRAME_MS]
    reduced[-1].copy().save(RECORDING, save_all=True, append_images=reduced, duration=durations, loop=0)


def test_record_the_first_cell(open_notebook):
    notebook = open_notebook("00_start_here.ipynb")
    page = notebook.page
    page.set_viewport_size(WINDOW)
    notebook.command("application:toggle-left-area")
    notebook.command("notebook:clear-all-cell-outputs")
    page.add_style_tag(content=ONLY_THE_FIRST_CELL)
    notebook.run_cell("%load_ext")
    card = notebook.chat("%load_ext")
    page.evaluate(POINTER)
    # The second execution is filmed, because the first loads the browser's modules while the agent already works.
    expect(card.locator(".ab-top")).to_contain_text("paused")
    notebook.command("notebook:clear-all-cell-outputs")
    card.wait_for(state="detached")

    frames = start_filming(page)
    notebook.command("notebook:run-cell")
    card.get_by_text("Bank:").wait_for()
    page.wait_for_timeout(200)  # until that is painted
    del frames[:-1]
    expect(card.locator(".ab-top")).to_contain_text("paused")
    press_slowly(card.get_by_role("button", name="Kill the process"))
    press_slowly(card.get_by_role("button", name="Take over in another process"))
    expect(card.locator(".ab-top")).to_contain_text("finished")
    card.evaluate("(card) => Promise.allSettled(card.getAnimations({ subtree: true }).map((each) => each.finished))")
    page.wait_for_timeout(1000)

    top = notebook.cell("%load_ext").bounding_box()["y"]
    box = card.bounding_box()
    save(frames, (box["x"] - 6, top, box["x"] + box["width"] + 6, box["y"] + box["height"] + 6))
    assert RECORDING.stat().st_size < MAX_BYTES
