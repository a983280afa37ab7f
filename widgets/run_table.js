// A filterable table of runs, for the dashboard and the card of a batch. A row opens to its run's card.

import { bdi, make, plural, viewName } from "./dom.js";

// Sends a view's requests, and passes each reply to its callback. All other messages go to `onUpdate`.
/** @template {ab.Message} Update */
export class Channel {
  prefix = `${viewName()}.`;
  sent = 0;
  callbacks = new Map();

  /** @param {ab.Model<Update>} model @param {(message: Update) => void} onUpdate */
  constructor(model, onUpdate) {
    this.model = model;
    this.receive = (message) => {
      if (message.id !== undefined && !String(message.id).startsWith(this.prefix)) return;
      const handle = this.callbacks.get(message.id) ?? onUpdate;
      this.callbacks.delete(message.id);
      handle(message);
    };
    model.on("msg:custom", this.receive);
  }

  /** @param {ab.Request} message @param {(reply: ab.Reply) => void} [onReply] */
  send(message, onReply) {
    this.sent += 1;
    const id = this.prefix + this.sent;
    if (onReply) this.callbacks.set(id, onReply);
    this.model.send({ ...message, id });
  }

  close() {
    this.model.off("msg:custom", this.receive);
  }
}

/** @template {ab.Line} Line */
export class RunTable {
  rows = new Map(); // run -> its row
  columns = [];

  // `cellsOf(line)` returns the contents of the cells that follow a line's name.
  /** @param {Channel<ab.Message>} channel @param {string} hint @param {(line: Line) => ab.Child[][]} cellsOf */
  constructor(channel, hint, cellsOf) {
    this.channel = channel;
    this.cellsOf = cellsOf;
    this.head = make("tr");
    this.table = make("table", { hidden: true }, make("thead", {}, this.head));
    this.table.addEventListener("keydown", (event) => this.moveFocus(event));
    this.filter = make("input", { type: "search", placeholder: hint, "aria-label": hint });
    this.filter.addEventListener("input", () => channel.send({ type: "find", text: this.filter.value }));
    this.notice = make("span", { class: "ab-push ab-quiet", role: "status" });
    this.tools = make("div", { class: "ab-filter", hidden: true }, this.filter, this.notice);
    this.more = make("button", { type: "button", onclick: () => channel.send({ type: "more" }) });
    this.foot = make("div", { class: "ab-bar", hidden: true }, this.more);
    this.root = make("div", { class: "ab-runs" }, this.tools, this.table, this.foot);
  }

  // Each heading is a text or an element.
  /** @param {ab.Child[]} headings */
  setColumns(headings) {
    const cells = headings.map((heading) => make("th", { scope: "col" }, heading));
    this.columns = cells.map((cell) => cell.textContent);
    cells.forEach((cell) => (cell.dataset.name = cell.textContent));
    this.head.replaceChildren(...cells);
  }

  // A line has a `run` and a `name`. If it has `size`, it stands for the runs of its `batch`.
  // `more` rows are hidden, and a table that `isFull` cannot show them. More may match until it `isComplete`.
  /** @param {Line[]} lines @param {number} more */
  show(lines, more, isFull = false, isComplete = true) {
    const focused = this.table.querySelector(":focus");
    const runs = new Set(lines.map((line) => line.run));
    for (const [run, row] of this.rows) {
      if (runs.has(run)) continue;
      row.shut();
      row.root.remove();
      this.rows.delete(run);
    }
    let previous = this.table.tHead;
    for (const line of lines) {
      if (!this.rows.has(line.run)) this.rows.set(line.run, new RunRow(this));
      const row = this.rows.get(line.run);
      row.show(line);
      if (previous.nextSibling !== row.root) previous.after(row.root);
      previous = row.root;
    }
    focused?.focus({ preventScroll: true }); // a row that moves loses the focus
    this.table.hidden = lines.length === 0;
    this.notice.textContent = isComplete && lines.length === 0 && this.filter.value ? "No run matches." : "";
    this.foot.hidden = more === 0;
    const hidden = `${plural(more, "row")} hidden`;
    this.more.disabled = isFull;
    this.more.textContent = isFull ? `${hidden}: use the filter or book.runs()` : `Show more (${hidden})`;
  }

  moveFocus(event) {
    const sibling = { ArrowUp: "previousSibling", ArrowDown: "nextSibling" }[event.key];
    if (!sibling || !event.target.matches(".ab-run")) return;
    event.preventDefault();
    event.target.closest("tbody")[sibling]?.querySelector(".ab-run")?.focus();
  }

  close() {
    this.rows.forEach((row) => row.shut());
  }
}

/** @template {ab.Line} Line */
class RunRow {
  /** @param {RunTable<Line>} table */
  constructor(table) {
    this.table = table;
    this.button = make("button", { class: "ab-run", type: "button", onclick: () => this.toggle() });
    this.name = make("th", { scope: "row" }, this.button);
    this.root = make("tbody", {}, make("tr", { class: "ab-line" }, this.name));
  }

  /** @param {Line} line */
  show(line) {
    const { columns } = this.table; // a batch gets its columns from its first answers
    const shown = JSON.stringify([line, columns]);
    if (shown === this.shown) return;
    this.shown = shown;
    this.line = line;
    this.button.replaceChildren(bdi(line.name));
    this.button.title = line.run;
    if (!line.size) this.button.setAttribute("aria-expanded", Boolean(this.below));
    while (this.name.nextSibling) this.name.nextSibling.remove();
    const cell = (parts, at) => make("td", { "data-name": columns[at + 1] }, ...parts.filter(Boolean));
    this.name.after(...this.table.cellsOf(line).map(cell));
    this.below?.firstElementChild.setAttribute("colspan", String(columns.length));
  }

  toggle() {
    if (this.line.size) this.table.channel.send({ type: "batch", name: this.line.batch });
    else if (this.below) this.shut();
    else this.open();
  }

  open() {
    const notice = make("span", { class: "ab-quiet", role: "status" }, "Loading the run. A running cell may delay it.");
    this.below = make("tr", { class: "ab-below" }, make("td", { colspan: this.table.columns.length }, notice));
    this.root.append(this.below);
    this.button.setAttribute("aria-expanded", true);
    this.table.channel.send({ type: "open", run: this.line.run }, (reply) => {
      if (reply.type === "error") notice.textContent = `✕ ${reply.message}`;
      else this.showCard(reply.model, notice);
    });
  }

  async showCard(id, notice) {
    try {
      const card = await this.table.channel.model.viewOf(id, notice);
      if (!this.root.contains(notice)) return card.remove(); // the row was shut in the meantime
      this.card = card;
      notice.replaceWith(card.el);
    } catch (error) {
      notice.textContent = `Cannot show the run here. Run %chat ${this.line.run} in a cell. (${error})`;
    }
  }

  shut() {
    this.card?.remove();
    this.below?.remove();
    this.card = undefined;
    this.below = undefined;
    this.button.setAttribute("aria-expanded", false);
  }
}
