// The timeline tab of a card. The server renders the table: see agentbook/views/timeline/slider.py.

import { inert, make, viewName } from "./dom.js";

const PLAY_INTERVAL = 600; // milliseconds for each record
const RECORD_KEYS = { ArrowLeft: -1, ArrowRight: 1 };
const ROW_KEYS = { ArrowUp: -1, ArrowDown: 1 };

export class TimelineTab {
  /** @param {ab.Host} host @param {HTMLElement} element */
  constructor(host, element) {
    this.host = host;
    this.name = viewName();
    this.requests = 0;
    this.records = 0;
    // What the user wants to see. An undefined record is the present, and an undefined page follows the run.
    /** @type {{ record?: number, page?: number }} */
    this.wanted = {};
    this.table = make("div", { class: "ab-timeline-scroll", tabindex: 0, role: "region", "aria-label": "Calls" });
    this.table.addEventListener("click", (event) => this.openRow(event));
    this.table.addEventListener("keydown", (event) => this.onKey(event));
    this.variables = make("div", { class: "ab-variables", tabindex: 0, role: "region", "aria-label": "State", hidden: true });
    element.append(this.table, this.controls(), this.variables);
    this.request("snapshot");
  }

  controls() {
    this.player = make("button", { type: "button", onclick: () => this.setPlaying(!this.isPlaying) });
    this.setPlaying(false);
    this.slider = make("input", { type: "range", min: 1, max: 1, "aria-label": "Record" });
    this.slider.title = "Go back to a record, and see what a crash there would do";
    this.slider.addEventListener("input", () => this.stopAt(this.slider.valueAsNumber));
    this.caption = make("span", { class: "ab-quiet" }, "Loading…");
    this.pages = make("select", { "aria-label": "Rows", hidden: true });
    this.pages.addEventListener("change", () => this.turnTo(this.pages.selectedIndex));
    const fork = () => {
      this.setPlaying(false);
      this.host.forkAt(this.position);
    };
    this.fork = make("button", { type: "button", hidden: true, onclick: fork }, "Fork from here");
    const beside = make("div", {}, this.caption, this.pages, this.fork);
    return make("div", { class: "ab-bar ab-slider" }, this.player, this.slider, beside);
  }

  /** @param {ab.Table | ab.Failure} message */
  receive(message) {
    const isReply = Boolean(message.id);
    if (isReply && message.id !== this.pending?.id) return;
    const asked = this.pending;
    // The web page answers a snapshot through its stream, without an id.
    if (isReply || asked?.type === "snapshot") this.pending = undefined;
    if (message.type === "error") {
      this.setPlaying(false);
      this.caption.textContent = message.message;
      return;
    }
    this.records = Math.max(this.records, message.records);
    this.slider.max = String(this.records + 1);
    this.slider.value = String(this.wanted.record ?? this.slider.max);
    if (isReply) this.onReply(message, asked);
    else this.onChange(message);
  }

  onReply(message, asked) {
    this.draw(message);
    if (asked.wanted !== this.wanted) this.request();
    else if (this.isPlaying) this.playNext();
  }

  /** @param {ab.Table} message */
  onChange(message) {
    if (this.wanted.record !== undefined) return;
    if (this.wanted.page === undefined && !this.pending) this.draw(message);
    else this.want({ ...this.wanted });
  }

  // One request is in flight at a time. When its reply arrives, only the latest wish is sent.
  want(wanted) {
    this.wanted = wanted;
    if (!this.pending) this.request();
  }

  request(type = "table") {
    this.requests += 1;
    this.pending = { type, id: `${this.name}.${this.requests}`, wanted: this.wanted };
    this.host.send({ type, id: this.pending.id, ...this.wanted });
  }

  /** @param {number} record */
  stopAt(record) {
    this.setPlaying(false);
    this.moveTo(record);
  }

  /** @param {number} record */
  moveTo(record) {
    this.slider.value = String(record);
    if (record > this.records) {
      this.setPlaying(false);
      this.want({});
      return;
    }
    // A table that changed its height would move the slider away from the pointer.
    this.table.style.height ||= `${this.table.offsetHeight}px`;
    if (!this.variables.hidden) this.variables.style.height ||= `${this.variables.offsetHeight}px`;
    this.want({ record: Math.max(record, 1) });
  }

  /** @param {number} page */
  turnTo(page) {
    const { record } = this.wanted;
    const follows = record === undefined && page === this.pages.length - 1;
    this.want(follows ? {} : { record, page });
  }

  setPlaying(isPlaying) {
    window.clearTimeout(this.timer);
    this.isPlaying = isPlaying;
    this.player.textContent = isPlaying ? "❚❚" : "▶";
    this.player.setAttribute("aria-label", isPlaying ? "Pause" : "Play");
    if (isPlaying) this.moveTo((this.wanted.record ?? 0) + 1);
  }

  playNext() {
    window.clearTimeout(this.timer);
    this.timer = window.setTimeout(() => this.moveTo(this.wanted.record + 1), PLAY_INTERVAL);
  }

  /** @param {ab.Table} message */
  draw({ html, caption, record, position, page, pages, variables }) {
    const { table } = this;
    const wasAtEnd = table.scrollHeight - table.scrollTop - table.clientHeight < 8;
    const hasMoved = record !== this.shown?.record || page !== this.shown?.page;
    this.shown = { record, page };
    if (this.wanted.record === undefined) table.style.height = this.variables.style.height = "";
    this.variables.hidden = !variables;
    patchChildren(this.variables, make("div", {}, ...inert(variables ?? "")));
    patchChildren(table, make("div", {}, ...inert(html)));
    patchChildren(this.pages, make("select", {}, ...pages.map((title) => make("option", {}, title))));
    this.pages.selectedIndex = page;
    this.pages.hidden = pages.length < 2;
    this.caption.textContent = caption;
    this.slider.setAttribute("aria-valuetext", record ? caption : "now");
    this.position = position;
    this.fork.hidden = !position || !this.host.forkAt;
    if (this.wanted.page === undefined && (hasMoved || wasAtEnd)) this.scrollToNewest();
    else if (hasMoved) table.scrollTop = 0;
  }

  scrollToNewest() {
    const current = this.table.querySelector("[aria-current]");
    this.table.scrollTop = current ? current.offsetTop - this.table.clientHeight / 2 : this.table.scrollHeight;
  }

  openRow({ target }) {
    const button = target.closest("tr")?.querySelector("[data-position]");
    const isSelectingText = !target.closest("button") && !window.getSelection().isCollapsed;
    if (button && !isSelectingText) this.host.openCall(decodeURIComponent(button.dataset.position));
  }

  onKey(event) {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    if (event.key in RECORD_KEYS) {
      this.table.focus(); // the focused row may be about to disappear
      this.stopAt(this.slider.valueAsNumber + RECORD_KEYS[event.key]);
    } else if (event.key in ROW_KEYS) {
      const buttons = [...this.table.querySelectorAll("[data-position]")];
      const index = buttons.indexOf(event.target);
      const from = index < 0 && event.key === "ArrowUp" ? buttons.length : index;
      buttons[from + ROW_KEYS[event.key]]?.focus();
    } else {
      return;
    }
    event.preventDefault();
    event.stopPropagation();
  }

  close() {
    window.clearTimeout(this.timer);
  }
}

// Replace only the nodes that differ, so that a running run takes away neither the focus nor a selection.
/** @param {Node} shown @param {Node} wanted */
function patchChildren(shown, wanted) {
  const oldNodes = [...shown.childNodes];
  const newNodes = [...wanted.childNodes];
  newNodes.forEach((node, index) => {
    const old = oldNodes[index];
    if (!old) shown.appendChild(node);
    else if (!old.cloneNode().isEqualNode(node.cloneNode())) old.replaceWith(node);
    else if (!old.isEqualNode(node)) patchChildren(old, node);
  });
  oldNodes.slice(newNodes.length).forEach((node) => node.remove());
}
