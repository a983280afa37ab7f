// The dashboard of a book: its runs, live. `agentbook/views/dashboard.py` describes the messages. A run that is
// chosen opens its timeline below its line, which is a widget of its own.

import { age } from "./age.js";
import { bdi, make, plural, viewName } from "./dom.js";
import { rendering } from "./shell.js";

const TICK = 5_000; // ages are told this often: a table that counts seconds is not calm
const COLUMNS = [
  ["run", ""], ["agent", ""], ["status", ""], ["age", "since it was started"], ["turns", "turns that ended"],
  ["tokens", "what its models and those of its sub-agents reported"], ["waits for, or why", ""],
];
const NUMBERS = new Set(["age", "turns", "tokens"]);

class Dashboard {
  constructor(model, el) {
    this.model = model;
    this.id = viewName();
    this.requests = 0;
    this.lines = new Map(); // run -> what is told of it
    this.rows = new Map(); // run -> { line, row, below, cells }
    this.order = [];
    this.open = new Map(); // run -> { request, view }: the timelines that are open

    this.top = make("div", { class: "ab-head" });
    this.head("asking for the runs…");
    this.table = make("table", { class: "ab-runs", hidden: true });
    const label = ([name, title]) => make("th", { scope: "col", title, class: NUMBERS.has(name) ? "ab-number" : "" }, name);
    this.body = make("tbody");
    this.table.append(make("thead", {}, make("tr", {}, ...COLUMNS.map(label))), this.body);
    this.more = make("button", { class: "ab-more-runs", type: "button", hidden: true, onclick: () => this.ask("more") });
    this.root = make("div", { class: "agentbook-run ab-dashboard", role: "figure", "aria-label": "runs of the book" });
    this.root.append(this.top, make("div", { class: "ab-scroll" }, this.table), this.more);
    this.root.addEventListener("keydown", (event) => this.key(event));
    el.append(this.root);

    this.receive = (message) => this.on(message);
    model.on("msg:custom", this.receive);
    this.ticking = setInterval(() => this.tick(), TICK);
    this.ask("snapshot");
  }

  close() {
    this.model.off("msg:custom", this.receive);
    clearInterval(this.ticking);
    if (this.frame !== undefined) cancelAnimationFrame(this.frame);
    for (const { view } of this.open.values()) view?.remove();
    this.root.remove();
  }

  head(text, alarm = "") {
    const wrong = alarm === "" ? "" : make("b", { class: "ab-state ab-alarm" }, `! ${alarm}`);
    this.top.replaceChildren(make("b", {}, "runs"), make("span", { role: "status" }, text, " ", wrong));
  }

  ask(type, more = {}) {
    const id = `${this.id}.${(this.requests += 1)}`;
    this.model.send({ type, id, ...more });
    return id;
  }

  on(message) {
    if (message.id !== undefined && !String(message.id).startsWith(`${this.id}.`)) return;
    if (message.type === "snapshot") {
      const { lines } = message.dashboard;
      this.ready = true;
      this.lines.clear();
      this.take({ ...message.dashboard, order: lines.map(({ run }) => run) });
    } else if (message.type === "runs" && this.ready) this.take(message);
    else if (message.type === "opened") this.opened(message);
    else if (message.type === "error") this.fail(message);
  }

  take({ lines, order, more, headline, alarm }) {
    for (const line of lines) this.lines.set(line.run, line);
    const kept = new Set(order);
    for (const run of this.lines.keys()) if (!kept.has(run)) this.lines.delete(run);
    this.told = { headline, alarm, more };
    this.order = order;
    this.frame ??= requestAnimationFrame(() => {
      this.frame = undefined;
      this.draw();
    });
  }

  // Only the lines that changed are made anew; an open timeline keeps its place below its line.
  draw() {
    const { headline, alarm, more } = this.told;
    if (this.drawn !== headline + alarm) this.head(headline, alarm);
    this.drawn = headline + alarm;
    this.table.hidden = this.order.length === 0;
    this.more.hidden = more === 0;
    this.more.textContent = `show more: ${plural(more, "run")} not shown`;
    const focus = this.focused();
    for (const run of this.rows.keys()) if (!this.lines.has(run)) this.drop(run);
    let place = this.body.firstChild;
    for (const run of this.order) {
      const line = this.lines.get(run);
      const held = this.rows.get(run) ?? { below: this.below() };
      if (held.line !== line) {
        const row = this.row(line);
        held.row?.replaceWith(row);
        if (place === held.row) place = row;
        Object.assign(held, { line, row });
      }
      this.rows.set(run, held);
      for (const part of [held.row, held.below]) {
        if (part === place) place = place.nextSibling;
        else this.body.insertBefore(part, place);
      }
    }
    if (focus !== undefined) this.button(focus)?.focus();
  }

  row(line) {
    const open = this.open.has(line.run);
    const attributes = { class: "ab-run", type: "button", "aria-expanded": String(open), "data-run": line.run };
    const name = make("button", { ...attributes, onclick: () => this.choose(line.run) }, bdi(line.run));
    const title = line.title === undefined ? "" : make("small", {}, bdi(line.title));
    const cells = [
      make("th", { scope: "row" }, name, title),
      make("td", {}, bdi(line.agent)),
      make("td", { class: `ab-status ab-is-${line.status}` }, line.standing),
      make("td", { class: "ab-number", title: line.created }, age(line.created, Date.now())),
      make("td", { class: "ab-number" }, line.turns.toLocaleString("en")),
      make("td", { class: "ab-number" }, line.tokens === undefined ? "" : line.tokens.toLocaleString("en")),
      make("td", { class: line.person ? "ab-told ab-needs" : "ab-told" }, bdi(line.told)),
    ];
    return make("tr", { class: `ab-line${open ? " ab-opened" : ""}` }, ...cells);
  }

  below() {
    return make("tr", { class: "ab-below", hidden: true }, make("td", { colspan: COLUMNS.length }));
  }

  tick() {
    for (const { row, line } of this.rows.values()) {
      const cell = row.children[3];
      const text = age(line.created, Date.now());
      if (cell.textContent !== text) cell.textContent = text;
    }
  }

  // Opening: the kernel makes a timeline, or says which one there is already.

  choose(run) {
    if (this.open.has(run)) this.shut(run);
    else {
      this.open.set(run, { request: this.ask("open", { run }) });
      this.say(run, "opening its timeline…");
    }
    this.mark(run);
  }

  shut(run) {
    this.open.get(run)?.view?.remove();
    this.open.delete(run);
    const { below } = this.rows.get(run) ?? {};
    below?.firstChild.replaceChildren();
    if (below) below.hidden = true;
  }

  drop(run) {
    this.shut(run);
    const { row, below } = this.rows.get(run);
    row.remove();
    below.remove();
    this.rows.delete(run);
  }

  mark(run) {
    const open = this.open.has(run);
    this.button(run)?.setAttribute("aria-expanded", String(open));
    this.rows.get(run)?.row.classList.toggle("ab-opened", open);
  }

  say(run, text) {
    const { below } = this.rows.get(run);
    below.hidden = false;
    below.firstChild.replaceChildren(make("span", { class: "ab-dim", role: "status" }, text));
  }

  async opened({ id, model }) {
    const [run, held] = [...this.open].find(([, { request }]) => request === id) ?? [];
    if (run === undefined) return;
    const manager = this.model.widget_manager;
    try {
      const child = await manager.get_model(model);
      const view = await manager.create_view(child);
      if (this.open.get(run) !== held) return void view.remove(); // it was shut meanwhile
      held.view = view;
      this.rows.get(run).below.firstChild.replaceChildren(view.el);
    } catch (error) {
      if (this.open.get(run) === held) this.say(run, `It cannot be shown here: write %timeline ${run} in a cell. (${error})`);
    }
  }

  fail({ id, message }) {
    const [run] = [...this.open].find(([, { request }]) => request === id) ?? [];
    if (run !== undefined) this.say(run, `✗ ${message}`);
    else this.head("", message);
  }

  // Keys: arrows walk the runs. Nothing typed here may reach the notebook, whose keys delete cells.

  key(event) {
    if (!event.ctrlKey && !event.metaKey && !event.altKey) event.stopPropagation();
    const here = this.focused();
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (here === undefined || step === undefined) return;
    const next = this.button(this.order[this.order.indexOf(here) + step]);
    if (next) event.preventDefault();
    next?.focus();
  }

  focused() {
    const at = document.activeElement;
    return this.root.contains(at) ? at.dataset.run : undefined;
  }

  button(run) {
    return this.rows.get(run)?.row.querySelector("button");
  }
}

export default { render: rendering(Dashboard) };
