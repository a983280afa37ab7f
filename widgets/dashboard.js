// The dashboard of a book: its pending requests and its runs. `agentbook/views/dashboard.py` describes the messages.
// Selecting a run opens its timeline below its row, as a nested widget.

import { age } from "./age.js";
import { Asks } from "./chat_asks.js";
import { copyButton } from "./chat_entries.js";
import { bdi, confirming, make, plural, viewName } from "./dom.js";
import { rendering } from "./shell.js";

const TICK = 5_000; // milliseconds between updates of the ages
const SLOW = 1_500; // milliseconds after which an unacknowledged command is reported as delayed
// Each column's heading, and the attribute by which the kernel sorts it.
const COLUMNS = [
  ["run", "name"], ["agent", "agent"], ["status", "word"], ["asked", "asked"], ["answer"], ["age", "created"], ["turns", "turns"], ["tokens", "tokens"],
];
const NUMBERS = new Set(["age", "turns", "tokens"]);
const RESUMABLE = new Set(["halted", "running", "rolling_back"]);

class Dashboard {
  constructor(model, el) {
    this.model = model;
    this.id = viewName();
    this.requests = 0;
    this.lines = new Map(); // run -> its latest `RunLine`
    this.rows = new Map(); // run -> { line, row, below, cells }
    this.order = [];
    this.open = new Map(); // run -> { request, view }: the timelines that are open
    this.requestsByRun = new Map(); // run -> { node, asks, waited }
    this.groups = new Map(); // agent and cause -> { said, node, open }: the groups of equal halts
    this.awaited = new Map(); // request -> callback for its success or failure
    this.query = { text: "", by: "", descending: false };

    this.top = make("div", { class: "ab-head", tabindex: -1 });
    this.head("Loading runs…");
    this.table = make("table", { class: "ab-runs", hidden: true });
    this.needs = make("div", { class: "agentbook-run agentbook-chat ab-needs" });
    this.halts = this.needs.appendChild(make("div", { class: "ab-asks" }));
    const hint = "Filter by name, status or question";
    this.filter = make("input", { class: "ab-filter", type: "search", placeholder: hint, "aria-label": hint, hidden: true });
    this.filter.addEventListener("input", () => this.find({ text: this.filter.value }));
    const resumeShown = () => this.actOnAll("resume_all", "Resuming…", this.query.text ? this.order : undefined);
    this.resume = make("button", { class: "ab-resume-all", type: "button", hidden: true, onclick: resumeShown });
    this.report = make("div", { class: "ab-report", role: "status" });
    this.none = make("div", { class: "ab-none", role: "status" });
    this.body = make("tbody");
    this.table.append(make("thead", {}, make("tr", {}, ...COLUMNS.map((column) => this.column(...column)))), this.body);
    this.more = make("button", { class: "ab-more-runs", type: "button", hidden: true, onclick: () => this.ask("more") });
    this.root = make("div", { class: "agentbook-run ab-dashboard", role: "figure", "aria-label": "runs of the book" });
    this.root.append(this.top, this.needs, this.filter, this.resume, this.report, this.table, this.none, this.more);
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
    const error = alarm === "" ? "" : make("b", { class: "ab-state ab-tone-you" }, `● ${alarm}`);
    this.top.replaceChildren(make("b", {}, this.pending ? "pending" : "runs"), make("span", { role: "status" }, text, " ", error));
  }

  column(name, by) {
    const cell = make("th", { scope: "col", class: `ab-of-${name}${NUMBERS.has(name) ? " ab-number" : ""}` });
    const onclick = () => {
      const descending = this.query.by === by ? !this.query.descending : NUMBERS.has(name);
      this.table.querySelector("[aria-sort]")?.removeAttribute("aria-sort");
      cell.setAttribute("aria-sort", descending === (name === "age") ? "ascending" : "descending");
      this.find({ by, descending });
    };
    cell.append(by ? make("button", { type: "button", title: `Sort by ${name}`, onclick }, name) : name);
    return cell;
  }

  find(change) {
    this.ask("find", Object.assign(this.query, change));
  }

  // Send a command for some runs, or for all, and show its report.
  actOnAll(type, progress, runs) {
    this.report.textContent = progress;
    const id = this.ask(type, runs && { runs });
    this.awaited.set(id, (error, { report }) => (this.report.textContent = error ?? report));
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
      this.pending = message.dashboard.pending;
      this.lines.clear();
      this.take({ ...message.dashboard, order: lines.map(({ run }) => run) });
    } else if (message.type === "runs" && this.ready) this.take(message);
    else if (this.awaited.has(message.id)) this.awaited.get(message.id)(message.message, message);
    else if (message.type === "opened") this.opened(message);
    else if (message.type === "error") this.fail(message);
  }

  take({ lines, order, more, headline, alarm, halts = [] }) {
    for (const line of lines) this.lines.set(line.run, line);
    const kept = new Set(order);
    for (const run of this.lines.keys()) if (!kept.has(run)) this.lines.delete(run);
    this.summary = { headline, alarm, more, halts };
    this.order = order;
    this.frame ??= requestAnimationFrame(() => {
      this.frame = undefined;
      this.draw();
    });
  }

  // Rebuild only the rows that changed. An open timeline stays below its row.
  draw() {
    const { headline, alarm, more } = this.summary;
    if (this.drawn !== headline + alarm) this.head(headline, alarm);
    this.drawn = headline + alarm;
    this.table.hidden = this.pending || this.order.length === 0;
    if (!this.table.hidden) this.filter.hidden = false;
    this.none.textContent = this.order.length === 0 && this.query.text ? "No run matches." : "";
    this.resume.hidden = !this.order.some((run) => RESUMABLE.has(this.lines.get(run).status));
    this.resume.textContent = this.query.text ? "Resume these runs" : "Resume all";
    this.drawNeeds();
    this.more.hidden = more === 0;
    this.more.textContent = `Show more (${plural(more, "run")} hidden)`;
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

  // Draw the pending requests. Unchanged ones are kept, because the user may be typing in them.
  drawNeeds() {
    const here = () => this.needs.contains(this.root.getRootNode().activeElement);
    const answered = here();
    const folded = this.drawHalts();
    const lines = this.order.map((run) => this.lines.get(run)).filter(({ run, asks }) => asks.length > 0 && !folded.has(run));
    for (const [run, { node, asks }] of this.requestsByRun) {
      if (lines.some((line) => line.run === run)) continue;
      asks.show([]);
      node.remove();
      this.requestsByRun.delete(run);
    }
    for (const line of lines) (this.requestsByRun.get(line.run) ?? this.need(line)).asks.show(line.asks);
    this.showWaits();
    // Focus the next question and not its button, so that a second Enter approves nothing.
    if (answered && !here()) (this.needs.querySelector(".ab-ask") ?? this.top).focus();
  }

  // Draw one box for each group of equal halts. Return the runs whose own requests it replaces.
  drawHalts() {
    const before = this.groups;
    this.groups = new Map();
    for (const group of this.summary.halts) {
      const [key, said] = [`${group.agent} ${group.cause}`, JSON.stringify(group)];
      const held = before.get(key) ?? { node: this.halts.appendChild(make("div", { class: "ab-ask ab-halts", role: "group", tabindex: -1 })) };
      if (held.said !== said) this.fillGroup(Object.assign(held, group, { said }));
      this.groups.set(key, held);
    }
    for (const [key, { node }] of before) if (!this.groups.has(key)) node.remove();
    return new Set([...this.groups.values()].flatMap(({ open, runs }) => (open ? [] : runs)));
  }

  fillGroup(group) {
    const { node, agent, cause, runs } = group;
    const count = runs.length.toLocaleString("en");
    const toggle = () => {
      group.open = !group.open;
      each.setAttribute("aria-expanded", group.open);
      this.drawNeeds();
    };
    const each = make("button", { type: "button", "aria-expanded": String(Boolean(group.open)), onclick: toggle }, "Show each");
    const resume = make("button", { type: "button", class: "ab-main", onclick: () => this.actOnAll("resume_all", "Resuming…", runs) }, `Resume all ${count}`);
    const cancel = confirming(`Cancel all ${count}`, () => this.actOnAll("cancel_all", "Cancelling…", runs));
    const title = make("b", { class: "ab-text" }, `${count} runs of `, bdi(agent), " are halted with the same cause.");
    node.setAttribute("aria-label", title.textContent);
    node.replaceChildren(title, make("div", { class: "ab-text" }, cause), make("div", { class: "ab-answers" }, resume, cancel, each));
  }

  need({ run, title = run, agent }) {
    const waits = make("span", { class: "ab-busy", role: "status" });
    const asks = new Asks((message, ended) => {
      const id = this.ask(message.type, { ...message, run });
      const slow = window.setTimeout(() => (waits.textContent = " · sent, but a running cell may delay it"), SLOW);
      this.awaited.set(id, (error) => {
        this.awaited.delete(id);
        window.clearTimeout(slow);
        waits.textContent = "";
        ended(error);
      });
    });
    asks.run = run;
    const waited = make("span", { class: "ab-waited" });
    const whose = make("div", { class: "ab-whose" }, make("b", {}, bdi(title)), " · ", bdi(agent), waited, waits);
    const node = this.needs.appendChild(make("div", { role: "group", "aria-label": title }, whose, asks.root));
    return this.requestsByRun.set(run, { node, asks, waited }).get(run);
  }

  row(line) {
    const open = this.open.has(line.run);
    const attributes = { class: "ab-run", type: "button", "aria-expanded": String(open), "data-run": line.run };
    const name = make("button", { ...attributes, onclick: () => this.choose(line.run) }, bdi(line.title ?? line.run));
    const id = line.title && make("small", {}, make("bdi", { title: line.run }, line.run), copyButton("the run's id", () => line.run));
    const number = (name, value) => make("td", { class: `ab-number ab-of-${name}`, "data-name": name }, value?.toLocaleString("en"));
    const told = line.asks.length > 0 ? "" : line.detail; // otherwise it is shown above
    const cells = [
      make("th", { scope: "row" }, name, id),
      make("td", {}, bdi(line.agent)),
      make("td", { class: `ab-is-${line.status}` }, make("span", { class: `ab-state ab-tone-${line.tone}` }, line.status_label)),
      make("td", { class: `ab-prose${line.asked === line.title ? " ab-twice" : ""}`, "data-name": "asked" }, line.asked && bdi(line.asked)),
      make("td", { class: "ab-prose", "data-name": line.answer && "answer" }, line.answer && bdi(line.answer), told && make("div", { class: "ab-dim" }, bdi(told))),
      number("age", age(line.created, Date.now())),
      number("turns", line.turns),
      number("tokens", line.tokens),
    ];
    return make("tr", { class: `ab-line${open ? " ab-opened" : ""}` }, ...cells);
  }

  below() {
    return make("tr", { class: "ab-below", hidden: true }, make("td", { colspan: COLUMNS.length }));
  }

  showWaits() {
    for (const [run, { waited }] of this.requestsByRun) {
      const [since] = (this.lines.get(run)?.asks ?? []).map((ask) => ask.since).filter(Boolean).sort();
      const text = since ? age(since, Date.now()) : "now";
      waited.textContent = text === "now" ? "" : ` · waiting for ${text}`;
    }
  }

  tick() {
    this.showWaits();
    for (const { row, line } of this.rows.values()) {
      const cell = row.querySelector(".ab-of-age");
      const text = age(line.created, Date.now());
      if (cell.textContent !== text) cell.textContent = text;
    }
  }

  // To open a run, the kernel creates a timeline widget or returns the existing one.

  choose(run) {
    if (this.open.has(run)) this.shut(run);
    else {
      this.open.set(run, { request: this.ask("open", { run }) });
      this.say(run, "Loading the timeline…");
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
      if (this.open.get(run) !== held) return void view.remove(); // it was closed in the meantime
      held.view = view;
      this.rows.get(run).below.firstChild.replaceChildren(view.el);
    } catch (error) {
      if (this.open.get(run) === held) this.say(run, `Cannot show the timeline here. Run %timeline ${run} in a cell. (${error})`);
    }
  }

  fail({ id, message }) {
    const [run] = [...this.open].find(([, { request }]) => request === id) ?? [];
    if (run !== undefined) this.say(run, `✗ ${message}`);
    else this.head("", message);
  }

  // The arrow keys move between runs. Keystrokes are kept from the notebook, whose shortcuts delete cells.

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
