// The timeline tab of a card. The server renders the table: see agentbook/views/timeline/slider.py.

import { inert, make, viewName } from "./dom.js";

const RECORD_KEYS = { ArrowLeft: -1, ArrowRight: 1 };
const ROW_KEYS = { ArrowUp: -1, ArrowDown: 1 };

export class TimelineTab {
  /** @param {ab.Host} host @param {HTMLElement} element */
  constructor(host, element) {
    this.host = host;
    this.name = viewName();
    this.requests = 0;
    this.slider = host.slider;
    // What the user wants to see. An undefined record is the present, and an undefined page follows the run.
    /** @type {{ record?: number, page?: number }} */
    this.wanted = {};
    this.table = make("div", { class: "ab-timeline-scroll", tabindex: 0, role: "region", "aria-label": "Calls" });
    this.table.addEventListener("click", (event) => this.openRow(event));
    this.table.addEventListener("keydown", (event) => this.onKey(event));
    this.variables = make("div", {
      class: "ab-variables",
      tabindex: 0,
      role: "region",
      "aria-label": "State",
      hidden: true,
    });
    this.pages = make("select", { "aria-label": "Rows", hidden: true });
    this.pages.addEventListener("change", () => this.turnTo(this.pages.selectedIndex));
    element.append(this.table, this.variables);
    this.request("snapshot");
  }

  show() {
    this.table.after(this.slider.attach(this, this.pages));
    if (this.wanted.record !== this.slider.record) this.moveTo(this.slider.record);
    else if (this.shown) this.slider.describe(this, this.shown);
  }

  /** @param {ab.Table | ab.Failure} message */
  receive(message) {
    const isReply = Boolean(message.id);
    if (isReply && message.id !== this.pending?.id) return;
    const asked = this.pending;
    // The web page answers a snapshot through its stream, without an id.
    if (isReply || asked?.type === "snapshot") this.pending = undefined;
    if (message.type === "error") {
      this.slider.fail(message.message);
      return;
    }
    this.slider.extend(message.records);
    if (isReply) this.onReply(message, asked);
    else this.onChange(message);
  }

  onReply(message, asked) {
    this.draw(message);
    if (asked.wanted !== this.wanted) this.request();
    else this.slider.playNext(message, this.table.textContent + this.variables.textContent);
  }

  /** @param {ab.Table} message */
  onChange(message) {
    if (this.wanted.record !== undefined) {
      if (!this.shown && !this.pending) this.request();
      return;
    }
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

  /** @param {number | undefined} record */
  moveTo(record) {
    // A table that changed its height would move the slider away from the pointer.
    if (record !== undefined && this.shown) {
      this.table.style.height ||= `${this.table.offsetHeight}px`;
      if (!this.variables.hidden) this.variables.style.height ||= `${this.variables.offsetHeight}px`;
    }
    this.want({ record });
  }

  /** @param {number} page */
  turnTo(page) {
    const { record } = this.wanted;
    const follows = record === undefined && page === this.pages.length - 1;
    this.want(follows ? {} : { record, page });
  }

  /** @param {ab.Table} message */
  draw({ html, caption, record, position, page, pages, variables }) {
    const { table } = this;
    const wasAtEnd = table.scrollHeight - table.scrollTop - table.clientHeight < 8;
    const hasMoved = record !== this.shown?.record || page !== this.shown?.page;
    this.shown = { record, page, caption, position };
    if (this.wanted.record === undefined) table.style.height = this.variables.style.height = "";
    this.variables.hidden = !variables;
    patchChildren(this.variables, make("div", {}, ...inert(variables ?? "")));
    patchChildren(table, make("div", {}, ...inert(html)));
    patchChildren(this.pages, make("select", {}, ...pages.map((title) => make("option", {}, title))));
    this.pages.selectedIndex = page;
    this.pages.hidden = pages.length < 2;
    this.slider.describe(this, this.shown);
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
      this.slider.step(RECORD_KEYS[event.key]);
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
