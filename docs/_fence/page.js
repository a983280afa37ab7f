// Gives each level of "Build a fence" its editor and buttons. docs/_ext/fence_page.py writes their HTML.

import { indentWithTab, isolateHistory } from "@codemirror/commands";
import { python } from "@codemirror/lang-python";
import { bracketMatching, indentOnInput, indentUnit, syntaxHighlighting } from "@codemirror/language";
import { EditorView, keymap, lineNumbers } from "@codemirror/view";
import { classHighlighter } from "@lezer/highlight";
import { minimalSetup } from "codemirror";
import { Grader } from "./grader.js";

const FILE_HEADER = "# Build a fence. Hand in this file as it is: the grader finds each level by its heading.\n";

class Level {
  checking = false;

  constructor(element, grader) {
    this.element = element;
    this.grader = grader;
    this.number = Number(element.dataset.level);
    this.storageKey = `agentbook.fence.level${this.number}`;
    this.starter = this.part("editor").textContent;
    this.editor = this.createEditor();
    this.part("editor").replaceChildren(this.editor.dom);
    // Sphinx would take "/" as its shortcut for the search.
    this.part("editor").onkeydown = (event) => event.stopPropagation();
    this.part("check").onclick = (event) => this.checkOrStop(event);
    this.part("reset").onclick = () => this.reset();
    this.part("download").onclick = download;
    this.part("bar").hidden = false;
  }

  get source() {
    return this.editor.state.doc.toString();
  }

  /** This level's part of the downloaded file, under the heading that `fence.grade` looks for. */
  get section() {
    // The code has headings of its own if the reader has pasted an earlier download.
    const code = this.source.replaceAll(/^# ---- Level \d ----$/gm, "#$&");
    return `# ---- Level ${this.number} ----\n${code}\n`;
  }

  part(name) {
    return this.element.querySelector(`.fence-${name}`);
  }

  createEditor() {
    const run = () => {
      this.check();
      return true;
    };
    return new EditorView({
      doc: this.withStorage((storage) => storage.getItem(this.storageKey)) ?? this.starter,
      extensions: [
        keymap.of([{ key: "Shift-Enter", run }, { key: "Mod-Enter", run }, indentWithTab]),
        minimalSetup,
        lineNumbers(),
        python(),
        indentUnit.of("    "),
        indentOnInput(),
        bracketMatching(),
        syntaxHighlighting(classHighlighter),
        EditorView.contentAttributes.of({
          "aria-label": `Your code for level ${this.number}`,
          "aria-describedby": `fence-keys-${this.number}`,
          tabindex: "0",
        }),
        EditorView.updateListener.of((update) => {
          if (update.docChanged) this.edited();
        }),
      ],
    });
  }

  withStorage(use) {
    try {
      return use(localStorage);
    } catch {
      this.part("unsaved").hidden = false;
      return null;
    }
  }

  edited() {
    this.withStorage((storage) => storage.setItem(this.storageKey, this.source));
    if (this.element.dataset.verdict) this.markOutdated();
    else if (!this.checking && !this.part("grade").hasChildNodes()) this.show({});
  }

  markOutdated() {
    this.element.dataset.verdict = "";
    this.part("status").textContent = "You have changed the code since this check.";
  }

  checkOrStop(click) {
    if (click.detail > 1) return; // a double click would stop its own check
    if (this.checking) this.grader.stop("Stopped. If the check took long, look for a line that never ends.");
    else this.check();
  }

  async check() {
    if (this.checking) return;
    const source = this.source;
    this.checking = true;
    this.part("check").textContent = "Stop";
    this.show({ status: "Checking…" });
    try {
      const { passed, html, printed } = await this.grader.check(this.number, source);
      this.show({ verdict: passed ? "passed" : "failed", html, printed });
      if (source !== this.source) this.markOutdated();
    } catch (error) {
      this.show({ status: error.message });
    }
    this.checking = false;
    this.part("check").textContent = "Check";
  }

  reset() {
    const changes = { from: 0, to: this.editor.state.doc.length, insert: this.starter };
    this.editor.dispatch({ changes, annotations: isolateHistory.of("full") });
    this.editor.focus();
    this.show({ status: "This is the starter code. Undo (Ctrl+Z or ⌘Z) restores yours." });
  }

  show({ status = "", verdict = "", html = "", printed = "" }) {
    this.element.dataset.verdict = verdict;
    this.part("status").textContent = status;
    this.part("grade").innerHTML = html;
    this.part("printed").textContent = printed.trimEnd();
  }
}

function download() {
  const text = [FILE_HEADER, ...levels.map((level) => level.section)].join("\n");
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "text/x-python" }));
  link.download = "build_a_fence.py";
  link.click();
}

const grader = new Grader((state) => {
  for (const label of document.querySelectorAll(".fence-loading")) label.textContent = state;
});
const levels = [...document.querySelectorAll(".fence-level")].map((element) => new Level(element, grader));
