// The Graph tab of a card. The server draws; `agentbook/live_views/graph_presenter.py` describes the messages.

import { make, viewName } from "./dom.js";

const NODE_STEPS = { ArrowUp: -1, ArrowLeft: -1, ArrowDown: 1, ArrowRight: 1, Home: -Infinity, End: Infinity };
const PNG_SCALE = 2;
const PNG_LIMIT = 16_000; // pixels; a browser leaves a larger canvas empty

const graphButton = (label, onclick) => make("button", { type: "button", onclick }, label);

export class GraphTab {
  /** @type {ab.Graph | undefined} */
  present = undefined;
  /** @type {string | undefined} */
  chosen = undefined; // the name of the form: the default of the first drawing, until the user switches
  /** @type {{ id: string, record: number, folded: boolean } | undefined} */
  pending = undefined; // the request for a record of the slider that is in flight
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
    this.switcher.append(...this.switches);
    this.savers = [
      graphButton("Save SVG", () => this.save(this.shown.svg, "graph.svg")),
      graphButton("Save PNG", () => this.savePng()),
    ];
    this.exports = [
      graphButton("Copy Mermaid", () => this.copy(this.shown.mermaid, "graph.mmd")),
      graphButton("Copy DOT", () => this.copy(this.shown.dot, "graph.dot")),
      ...this.savers,
    ];
    this.notice = make("div", { class: "ab-graph-notice ab-quiet", role: "status" }, "Drawing the graph…");
    this.root = make("div", { class: "ab-graph" }, this.drawing, this.notice);
    element.append(this.root);
  }

  // Only the graph of a live card replays. That of an export or a batch has no records.
  get slider() {
    return this.present?.records === undefined ? undefined : this.host.slider;
  }

  show() {
    if (!this.isShown) {
      this.isShown = true;
      this.followedTo = undefined;
      if (!this.present || this.slider) this.host.send?.({ type: "snapshot" });
    }
    this.offerControls();
  }

  // The server draws nothing for a hidden tab.
  hide() {
    if (this.isShown && (!this.present || this.slider)) this.host.send?.({ type: "hide" });
    this.isShown = false;
  }

  close() {
    this.hide();
    this.root.remove();
  }

  // The controls share the row of the card's footer, which leaves the height to the drawing.
  offerControls() {
    if (!this.isShown || !this.present) return;
    /** @type {HTMLElement[]} */
    const controls = this.slider ? [this.slider.attach(this)] : [];
    if (this.present.forms.length > 1) controls.push(this.switcher);
    this.host.footer.offer(controls, this.exports);
    if (this.slider) this.moveTo(this.slider.record);
  }

  /** @param {ab.Graph | ab.Failure} message */
  receive(message) {
    const asked = message.id === this.pending?.id ? this.pending : undefined;
    if (asked) this.pending = undefined;
    if (message.type === "error") {
      this.slider?.setPlaying(false);
      this.notice.textContent = message.message;
    }
    if (message.type !== "graph") return;
    if (asked) this.onPast(message, asked);
    else if (message.record === undefined) this.onPresent(message);
  }

  /** @param {ab.Graph} message */
  onPresent(message) {
    const isFirst = !this.present;
    this.present = message;
    this.chosen ??= message.forms[0].name;
    this.slider?.extend(message.records);
    if (isFirst || this.slider?.record === undefined) this.draw(message);
    if (isFirst) this.offerControls();
  }

  /** @param {ab.Graph} message */
  onPast(message, asked) {
    const { record } = this.slider;
    if (record === undefined || !this.isShown) return;
    const isChosenForm = message.forms[0].name === this.chosen;
    if (isChosenForm) this.draw(message);
    if (isChosenForm && asked.record === record) this.slider.playNext(message, this.shown.dot);
    else this.moveTo(record);
  }

  // One request is in flight at a time. When its reply arrives, only the latest wish is sent.
  /** @param {number | undefined} record */
  moveTo(record) {
    if (record === undefined) {
      this.drawing.style.height = "";
      this.draw(this.present);
      return;
    }
    // A drawing that changed its height would move the slider away from the pointer.
    this.drawing.style.height ||= `${this.drawing.offsetHeight}px`;
    if (this.pending) return;
    this.pending = { id: viewName(), record, folded: this.chosen === "Folded" };
    this.host.send({ type: "graph", ...this.pending });
  }

  choose(name) {
    this.chosen = name;
    this.followedTo = undefined;
    this.moveTo(this.slider?.record);
  }

  /** @param {ab.Graph} message */
  draw(message) {
    const form = message.forms.find(({ name }) => name === this.chosen);
    const follows = this.isFollowing();
    this.notice.textContent = "";
    this.slider?.describe(this, message);
    for (const button of this.switches) button.setAttribute("aria-pressed", button.textContent === form.name);
    for (const button of this.savers) button.hidden = !form.svg;
    if (!form.svg) this.drawText(form);
    else if (form.svg !== this.shown?.svg) this.drawPicture(form);
    this.shown = form;
    if (follows && form.svg && this.slider) this.scrollToNewest();
  }

  /** @param {ab.GraphForm} form */
  drawText({ problem, text }) {
    this.nodes = [];
    this.drawing.replaceChildren(make("div", { class: "ab-undrawn" }, make("p", {}, problem), make("pre", {}, text)));
  }

  /** @param {ab.GraphForm} form */
  drawPicture(form) {
    // Graphviz has written this markup, and has escaped the labels.
    const svg = new window.DOMParser().parseFromString(form.svg, "image/svg+xml").documentElement;
    svg.setAttribute("style", `min-width:${form.min_width}px`);
    const focused = this.nodes.find((node) => node.matches(":focus"))?.dataset.position;
    this.drawing.replaceChildren(svg);
    const calls = form.nodes.filter(({ position }) => position && this.host.openCall);
    this.nodes = calls.map((call) => this.activate(svg.querySelector(`.${call.id}`), call));
    this.nodes.findLast((node) => node.dataset.position === focused)?.focus({ preventScroll: true });
  }

  // The view follows the run until the user scrolls, and again once they have scrolled to the end.
  isFollowing() {
    const { scrollTop, scrollHeight, clientHeight } = this.drawing;
    return (
      this.followedTo === undefined || this.followedTo === scrollTop || scrollHeight - scrollTop - clientHeight < 8
    );
  }

  // `scrollIntoView` would also scroll the notebook.
  scrollToNewest() {
    const node = this.drawing.querySelector(`.${this.shown.newest}`).getBoundingClientRect();
    const view = this.drawing.getBoundingClientRect();
    this.drawing.scrollTop += (node.top + node.bottom - view.top - view.bottom) / 2;
    this.followedTo = this.drawing.scrollTop;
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
      this.host.footer.say("Copied.");
    } catch {
      // A page without HTTPS has no clipboard, and a notebook's frame may be denied it.
      this.save(text, filename);
      this.host.footer.say(`The clipboard is unavailable. Saved as ${filename}.`);
    }
  }

  async savePng() {
    const image = make("img", { src: `data:image/svg+xml,${encodeURIComponent(this.shown.svg)}` });
    await image.decode();
    const scale = Math.min(PNG_SCALE, PNG_LIMIT / Math.max(image.width, image.height));
    const canvas = make("canvas", { width: Math.round(image.width * scale), height: Math.round(image.height * scale) });
    canvas.getContext("2d").drawImage(image, 0, 0, canvas.width, canvas.height);
    make("a", { href: canvas.toDataURL(), download: "graph.png" }).click();
  }

  save(text, filename) {
    const href = `data:application/octet-stream,${encodeURIComponent(text)}`;
    make("a", { href, download: filename }).click();
  }
}
