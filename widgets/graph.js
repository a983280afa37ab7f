// The Graph tab of a card. The server draws; `agentbook/book/live/graph_presenter.py` describes the messages.

import { make } from "./dom.js";

const NODE_STEPS = { ArrowUp: -1, ArrowLeft: -1, ArrowDown: 1, ArrowRight: 1, Home: -Infinity, End: Infinity };

const graphButton = (label, onclick) => make("button", { type: "button", onclick }, label);

export class GraphTab {
  /** @type {ab.GraphForm[]} */
  forms = []; // the default form comes first
  /** @type {string | undefined} */
  chosen = undefined; // the name of the form that the user has switched to
  /** @type {ab.GraphForm | undefined} */
  shown = undefined;
  /** @type {SVGElement[]} */
  nodes = []; // the elements that open a call, in the order of the run

  /** @param {ab.Host} host @param {HTMLElement} element */
  constructor(host, element) {
    this.host = host;
    this.drawing = make("div", { class: "ab-drawing", role: "group", "aria-label": "Graph", tabindex: 0 });
    this.drawing.addEventListener("keydown", (event) => this.onKey(event));
    this.switches = ["Calls", "Folded"].map((name) => graphButton(name, () => this.choose(name)));
    this.switcher = make("span", { class: "ab-tabs", role: "group", "aria-label": "Form of the graph" });
    this.notice = make("span", { class: "ab-push ab-quiet", role: "status" }, "Drawing the graph…");
    this.bar = make("div", { class: "ab-bar" }, this.switcher, this.notice);
    this.root = make("div", { class: "ab-graph" }, this.drawing, this.bar);
    element.append(this.root);
    host.send({ type: "snapshot" });
  }

  close() {
    this.root.remove();
  }

  /** @param {ab.Graph | ab.Failure} message */
  receive(message) {
    if (message.type === "error") this.notice.textContent = message.message;
    if (message.type !== "graph") return;
    this.forms = message.forms;
    if (!this.shown) this.addButtons();
    this.draw();
  }

  addButtons() {
    if (this.forms.length > 1) this.switcher.append(...this.switches);
    this.bar.append(
      graphButton("Copy Mermaid", () => this.copy(this.shown.mermaid, "graph.mmd")),
      graphButton("Copy DOT", () => this.copy(this.shown.dot, "graph.dot")),
      graphButton("Save SVG", () => this.save(this.shown.svg, "graph.svg")),
    );
  }

  choose(name) {
    this.chosen = name;
    this.draw();
  }

  draw() {
    const form = this.forms.find(({ name }) => name === this.chosen) ?? this.forms[0];
    this.notice.textContent = "";
    for (const button of this.switches) button.setAttribute("aria-pressed", button.textContent === form.name);
    if (form.svg === this.shown?.svg) return;
    this.shown = form;

    // Graphviz has written this markup, and has escaped the labels.
    const svg = new window.DOMParser().parseFromString(form.svg, "image/svg+xml").documentElement;
    svg.setAttribute("style", `min-width:${form.min_width}px`);
    const focused = this.nodes.find((node) => node.matches(":focus"))?.dataset.position;
    this.drawing.replaceChildren(svg);
    const calls = form.nodes.filter(({ position }) => position && this.host.openCall);
    this.nodes = calls.map((call) => this.activate(svg.querySelector(`.${call.id}`), call));
    this.nodes.find((node) => node.dataset.position === focused)?.focus({ preventScroll: true });
  }

  /** @param {SVGElement} node @param {ab.GraphNode} call */
  activate(node, { label, position }) {
    node.setAttribute("role", "button");
    node.setAttribute("aria-label", label);
    node.setAttribute("tabindex", "-1");
    node.dataset.position = position;
    node.addEventListener("click", () => this.host.openCall(position));
    return node;
  }

  // The drawing is one tab stop. Inside it, the arrow keys move from call to call.
  onKey(event) {
    if (this.nodes.length === 0 || event.ctrlKey || event.metaKey || event.altKey) return;
    const current = this.nodes.indexOf(event.target);
    if (event.key in NODE_STEPS) {
      const next = Math.min(current + NODE_STEPS[event.key], this.nodes.length - 1);
      this.nodes[Math.max(next, 0)].focus();
    } else if (current >= 0 && ["Enter", " "].includes(event.key)) {
      this.host.openCall(event.target.dataset.position);
    } else {
      return;
    }
    event.preventDefault();
    event.stopPropagation();
  }

  async copy(text, filename) {
    try {
      await window.navigator.clipboard.writeText(text);
      this.notice.textContent = "Copied.";
    } catch {
      // A page without HTTPS has no clipboard, and a notebook's frame may be denied it.
      this.save(text, filename);
      this.notice.textContent = `The clipboard is unavailable. Saved as ${filename}.`;
    }
  }

  save(text, filename) {
    const href = `data:application/octet-stream,${encodeURIComponent(text)}`;
    make("a", { href, download: filename }).click();
  }
}
