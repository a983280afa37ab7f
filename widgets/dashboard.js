// The dashboard of a book: its pending requests and its runs. `agentbook/views/dashboard.py` describes the messages.

import { age } from "./age.js";
import { Asks } from "./chat_asks.js";
import { bdi, confirming, make } from "./dom.js";
import { Channel, RunTable } from "./run_table.js";
import { rendering } from "./shell.js";

const TICK = 5_000; // milliseconds between updates of the ages
const SLOW = 1_500; // milliseconds after which an unacknowledged command is reported as delayed
const COLUMNS = ["run", "agent", "status", "answer", "age", "turns", "tokens"];
const SORTED_BY = { run: "name", agent: "agent", status: "word", age: "created", turns: "turns", tokens: "tokens" };
const NUMBERS = new Set(["age", "turns", "tokens"]);
const RESUMABLE = new Set(["halted", "running", "rolling_back"]);

const actionButton = (label, onclick, name) => make("button", { type: "button", class: name, onclick }, label);

// A screen reader announces every write, even of the same text.
/** @param {HTMLElement} node @param {string} text */
function announce(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/** @param {ab.RunLine & { age: string }} line */
function dashboardCells(line) {
  const note = (text) => text && make("small", {}, " ", bdi(text));
  const isAskedAbove = line.asks.length > 0;
  const asked = line.name.startsWith(line.asked.replace(/…$/, "")) ? "" : `asked: ${line.asked}`;
  return [
    [bdi(line.agent), note(line.fork), isAskedAbove && note(line.batch)],
    [make("span", { class: `ab-state ab-tone-${line.tone} ab-is-${line.status}` }, line.status_label)],
    [line.answer && bdi(line.answer), !isAskedAbove && note(line.detail), note(asked)],
    [line.age],
    [line.turns?.toLocaleString("en")],
    [line.tokens?.toLocaleString("en")],
  ];
}

class Dashboard {
  /** @type {ab.RunLine[]} */
  lines = [];
  sorting = {};

  /** @param {ab.Model<ab.DashboardMessage>} model @param {HTMLElement} el */
  constructor(model, el) {
    this.channel = new Channel(model, (message) => this.receive(message));
    this.title = make("b", {}, "Runs");
    this.headline = make("span", { class: "ab-quiet" }, "Loading…");
    this.alarm = make("span", { class: "ab-state ab-tone-you", role: "status" });
    const named = make("div", { class: "ab-about" }, this.title, this.headline);
    this.top = make("div", { class: "ab-top", tabindex: -1 }, named, this.alarm);
    this.needs = new Needs(this);
    this.report = make("div", { class: "ab-report", role: "status" });
    this.table = new RunTable(this.channel, "Filter by name, status or question", dashboardCells);
    this.table.setColumns(COLUMNS.map((name) => this.heading(name)));
    this.back = actionButton("‹ All runs", () => this.channel.send({ type: "batch", name: "" }));
    this.resume = actionButton("", () => this.actOnAll("resume_all", this.selectedRuns()), "ab-resume-all");
    this.bar = make("progress");
    this.activity = make("span");
    this.progress = make("label", { class: "ab-quiet", hidden: true }, this.bar, " ", this.activity);
    this.table.filter.after(this.progress);
    this.table.filter.addEventListener("input", () => announce(this.table.notice, ""));
    this.table.tools.prepend(this.back);
    this.table.tools.append(this.resume);
    this.howToPrune = make("div", { class: "ab-quiet ab-prune" });
    this.root = make("div", { class: "agentbook-run ab-dashboard", role: "group", "aria-label": "Runs of the book" });
    this.root.append(this.top, this.needs.root, this.report, this.table.root, this.howToPrune);
    el.append(this.root);

    this.ticking = setInterval(() => this.state && this.draw(), TICK);
    this.channel.send({ type: "snapshot" });
  }

  close() {
    clearInterval(this.ticking);
    this.channel.close();
    this.table.close();
    this.root.remove();
  }

  heading(name) {
    if (!SORTED_BY[name]) return name;
    return actionButton(name, (event) => this.sort(name, event.target.parentNode));
  }

  sort(name, cell) {
    const by = SORTED_BY[name];
    const descending = this.sorting.by === by ? !this.sorting.descending : NUMBERS.has(name);
    this.sorting = { by, descending };
    this.table.head.querySelector("[aria-sort]")?.removeAttribute("aria-sort");
    const looksDescending = name === "age" ? !descending : descending; // the latest creation time is the lowest age
    cell.setAttribute("aria-sort", looksDescending ? "descending" : "ascending");
    this.channel.send({ type: "find", by, descending });
  }

  // Return the runs shown if the user has narrowed the table, and otherwise undefined, which means all.
  selectedRuns() {
    if (!this.table.filter.value && !this.state.batch) return undefined;
    return this.lines.filter((line) => !line.size).map((line) => line.run);
  }

  actOnAll(type, runs) {
    this.report.textContent = type === "cancel_all" ? "Cancelling…" : "Resuming…";
    this.channel.send({ type, runs }, (reply) => announce(this.report, reply.report ?? reply.message));
  }

  /** @param {ab.DashboardMessage} message */
  receive(message) {
    if (message.type === "error") announce(this.alarm, message.message);
    if (message.type === "snapshot") {
      this.table.root.hidden = message.dashboard.pending;
      if (message.dashboard.pending) this.root.append(this.table.foot); // its button also reveals more requests
      this.update(message.dashboard);
    }
    if (message.type === "runs" && this.state) this.update(message);
  }

  /** @param {ab.Dashboard} state */
  update(state) {
    const known = new Map([...this.lines, ...state.lines].map((line) => [line.run, line]));
    const losesFocus = state.batch !== this.state?.batch && this.root.querySelector(":focus");
    this.lines = state.order.map((run) => known.get(run)).filter(Boolean);
    this.state = state;
    this.draw();
    if (losesFocus) this.root.querySelector(".ab-run")?.focus();
  }

  draw() {
    const { title, headline, alarm, batch, more, full, text, progress } = this.state;
    this.title.replaceChildren(bdi(title));
    this.headline.textContent = headline;
    this.howToPrune.textContent = this.state.how_to_prune;
    announce(this.alarm, alarm && `● ${alarm}`);
    this.progress.hidden = !progress;
    this.bar.value = progress?.fraction ?? 0;
    this.activity.textContent = progress?.text ?? "";
    this.back.hidden = !batch;
    this.resume.hidden = !this.lines.some((line) => !line.size && RESUMABLE.has(line.status));
    this.resume.textContent = this.selectedRuns() ? "Resume these runs" : "Resume all";
    if (this.lines.length > 0 || batch) this.table.tools.hidden = false;
    this.needs.draw();
    const lines = this.lines.map((line) => ({ ...line, age: age(line.created, Date.now()) }));
    this.table.show(lines, more, full, !progress && text === this.table.filter.value);
  }
}

// The pending requests. Unchanged ones keep their elements, because the user may be typing in them.
class Needs {
  requests = new Map(); // run -> { node, asks, waited }
  groups = new Map(); // agent and cause -> { node, runs, isOpen }, for each group of equal halts

  /** @param {Dashboard} dashboard */
  constructor(dashboard) {
    this.dashboard = dashboard;
    this.halts = make("div", { class: "ab-asks" });
    this.root = make("div", { class: "agentbook-run agentbook-chat ab-needs" }, this.halts);
  }

  draw() {
    const hasFocus = () => this.root.contains(this.root.getRootNode().activeElement);
    const hadFocus = hasFocus();
    this.drawGroups();
    const folded = new Set([...this.groups.values()].flatMap((group) => (group.isOpen ? [] : group.runs)));
    const lines = this.dashboard.lines.filter((line) => line.asks.length > 0 && !folded.has(line.run));
    for (const [run, { node, asks }] of this.requests) {
      if (lines.some((line) => line.run === run)) continue;
      // A run that the filter hides may still be waiting.
      const listed = this.dashboard.lines.find((line) => line.run === run);
      const isOver = listed ? listed.asks.length === 0 : !this.dashboard.selectedRuns();
      if (isOver || !asks.isEdited()) asks.show([]);
      if (asks.isEdited()) continue;
      node.remove();
      this.requests.delete(run);
    }
    lines.forEach((line) => this.drawRequests(line));
    // Focus the next question and not its button, so that a second Enter approves nothing.
    if (hadFocus && !hasFocus()) (this.root.querySelector(".ab-ask") ?? this.dashboard.top).focus();
  }

  drawGroups() {
    const before = this.groups;
    this.groups = new Map();
    for (const halt of this.dashboard.state.halts) {
      const key = `${halt.agent} ${halt.cause}`;
      const group = before.get(key) ?? { isOpen: false };
      group.node ??= this.halts.appendChild(make("div", { class: "ab-ask", role: "group", tabindex: -1 }));
      if (String(group.runs) !== String(halt.runs)) this.fillGroup(group, halt);
      this.groups.set(key, group);
      before.delete(key);
    }
    before.forEach((group) => group.node.remove());
  }

  fillGroup(group, { agent, cause, runs }) {
    const count = runs.length.toLocaleString("en");
    const each = actionButton("Show each", () => {
      group.isOpen = !group.isOpen;
      each.setAttribute("aria-expanded", group.isOpen);
      this.draw();
    });
    each.setAttribute("aria-expanded", group.isOpen);
    const resume = actionButton(`Resume all ${count}`, () => this.dashboard.actOnAll("resume_all", runs), "ab-primary");
    const cancel = confirming(`Cancel all ${count}`, () => this.dashboard.actOnAll("cancel_all", runs));
    const title = make("b", { class: "ab-text" }, `${count} runs of `, bdi(agent), " are halted with the same cause.");
    const answers = make("div", { class: "ab-answers" }, resume, cancel, each);
    group.runs = runs;
    group.node.setAttribute("aria-label", title.textContent);
    group.node.replaceChildren(title, make("div", { class: "ab-text" }, cause), answers);
  }

  /** @param {ab.RunLine} line */
  drawRequests(line) {
    if (!this.requests.has(line.run)) this.addRequests(line);
    const { asks, waited } = this.requests.get(line.run);
    asks.show(line.asks);
    const [since] = line.asks
      .map((ask) => ask.since)
      .filter(Boolean)
      .sort();
    const text = since ? age(since, Date.now()) : "now";
    waited.textContent = text === "now" ? "" : ` · waiting for ${text}`;
  }

  /** @param {ab.RunLine} line */
  addRequests({ run, name, agent }) {
    const delayed = make("span", { class: "ab-busy", role: "status" });
    /** @type {ab.Send} */
    const send = (message, ended) => {
      const slow = window.setTimeout(() => announce(delayed, " · sent, but a running cell may delay it"), SLOW);
      this.dashboard.channel.send({ ...message, run }, (reply) => {
        window.clearTimeout(slow);
        announce(delayed, "");
        ended(reply.message);
      });
    };
    const asks = new Asks(send, () => this.draw());
    asks.of(run);
    const waited = make("span", { class: "ab-waited" });
    const whose = make("div", { class: "ab-quiet" }, make("b", {}, bdi(name)), " · ", bdi(agent), waited, delayed);
    const node = make("div", { role: "group", "aria-label": name }, whose, asks.root);
    this.root.append(node);
    this.requests.set(run, { node, asks, waited });
  }
}

export default { render: rendering(Dashboard) };
