// The live card of a run: its chat, timeline and graph. `agentbook/views/chat/display.py` describes the messages.
// Text from models, tools and users is untrusted, and is never inserted as markup.

import { age } from "./age.js";
import { Asks } from "./chat_asks.js";
import { Box, Queue } from "./chat_box.js";
import { Transcript } from "./chat_entries.js";
import { Drawer } from "./chat_panel.js";
import { Tries } from "./chat_tries.js";
import { bdi, confirming, copyButton, counting, focusedIn, make, viewName } from "./dom.js";
import { Footer } from "./footer.js";
import { GraphTab } from "./graph.js";
import { keep, keptFor, rendering } from "./shell.js";
import { Slider } from "./slider.js";
import { Tabs } from "./tabs.js";
import { TimelineTab } from "./timeline.js";

const BUSY = 500; // milliseconds without an acknowledgement after which the kernel counts as busy
const SILENT = 10_000; // the kernel sends heartbeats more often than this while the run is running
const AGES = 30_000;

const CARD_TABS = [
  ["chat", "Chat"],
  ["timeline", "Timeline"],
  ["graph", "Graph"],
];

export class Card {
  /** @param {ab.Model<ab.CardMessage>} model @param {HTMLElement} el */
  constructor(model, el) {
    this.model = model;
    this.id = viewName();
    this.requests = 0;
    this.pending = new Map(); // request -> { timer, late, done }
    this.waiting = []; // updates that arrived before the snapshot
    const send = (message, done, quiet) => this.send(message, done, quiet);
    this.title = make("b", {}, "Loading the run…");
    this.agent = make("bdi", { class: "ab-dim" });
    this.state = make("span", { class: "ab-state", role: "status" });
    this.stop = this.action("Stop", "stop", "Stops this answer. You can continue the conversation.");
    this.cancel = confirming("Cancel run", () => send({ type: "cancel" }, (error) => this.showError(error)));
    this.cancel.title = "Ends the run permanently. Completed calls are not undone.";
    this.cancel.hidden = true;
    this.tries = new Tries(send, (error) => this.showError(error));
    this.error = make("div", { class: "ab-wrong", role: "alert", hidden: true });
    this.busy = make("div", { class: "ab-busy", role: "status", hidden: true });
    this.drawer = new Drawer(send, (error) => this.showError(error));
    this.parts = new Map(); // name -> a tab or a bar that has its own presenter
    this.panes = new Map(CARD_TABS.map(([name, label]) => [name, tabPane(label)]));
    this.panes.get("chat").append(...this.makeChat(send));
    this.tabs = new Tabs("Views of the run", (name) => this.showTab(name));
    this.tabs.show(CARD_TABS);
    this.tabs.select("chat");
    const named = make("div", { class: "ab-named" }, this.title, this.agent);
    const top = make("div", { class: "ab-top" }, named, this.tries.root, this.state, this.tabs.root);
    this.root = make("div", { class: "agentbook-run agentbook-chat ab-card ab-live-card", role: "group" }, top);
    this.root.append(this.tries.bar, this.tries.comparison, this.error);
    this.root.append(...this.panes.values(), this.drawer.root, this.busy);
    el.append(this.root);

    this.ageing = window.setInterval(() => this.frame?.recorded && this.showState(), AGES);
    this.receive = (message) => this.on(message);
    model.on("msg:custom", this.receive);
    keptFor(model).forEach((message) => this.on(message));
    // Request a snapshot only if none was buffered: requests wait behind a running cell, but updates do not.
    if (!this.ready) this.send({ type: "snapshot" });
  }

  /** @param {ab.Send} send */
  makeChat(send) {
    // A click on a request is no wish to stop following the conversation.
    const decide = (message, done) => {
      if (this.log.follows) this.log.toEnd();
      send(message, done);
    };
    this.asks = new Asks(
      decide,
      () => this.redrawAsks(),
      (isOpen) => this.box.reveal(isOpen),
    );
    this.queue = new Queue(send);
    this.log = new Transcript(send, this.queue.root, this.asks.root);
    this.log.root.addEventListener("pointerdown", () => (this.waitingFocus = undefined));
    this.box = new Box(send, this.stop, () => this.log.toEnd());
    this.runId = make("bdi", { class: "ab-id" });
    const copy = copyButton("the run's id", () => this.run);
    const identity = make("span", {}, this.runId, " ", copy);
    this.footer = new Footer(this.model, send, [identity, this.tries.menuItem, this.cancel]);
    return [this.log.root, this.tries.effects, this.box.root];
  }

  /** @param {string} name */
  showTab(name) {
    this.drawer.close();
    for (const [each, pane] of this.panes) pane.hidden = each !== name;
    this.fit();
    this.slider?.setPlaying(false);
    if (name !== "graph") this.parts.get("graph")?.hide();
    const pane = this.panes.get(name);
    const isMissing = name !== "chat" && this.ready && !this.parts.has(name);
    if (isMissing) this.mount(name, name === "graph" ? GraphTab : TimelineTab, pane);
    this.footer.offer();
    if (name !== "timeline") pane.append(this.footer.root); // the timeline ends with the slider and the run's state
    this.parts.get(name)?.show();
  }

  // While a run works or asks, its card fits the window. A finished answer grows with the page instead.
  fit() {
    const grows = Boolean(this.frame?.is_finished) && !this.panes.get("chat").hidden;
    const shrinks = !grows && this.root?.classList.contains("ab-grows");
    if (grows) this.log.measureNewest(); // or the card would grow to the height of the previous exchange first
    this.root?.classList.toggle("ab-grows", grows);
    if (shrinks && this.root.matches(":focus-within")) this.root.scrollIntoView?.({ block: "nearest" });
  }

  // Add a bar below all tabs. Like a tab, it is built as `new Bar(host, element)`, has `receive`, and may have `close`.
  addBar(part, Bar) {
    this.mount(part, Bar, this.root.appendChild(make("div")));
  }

  /**
   * @param {string} part
   * @param {new (host: ab.Host, element: HTMLElement) => object} View
   * @param {HTMLElement} element
   */
  mount(part, View, element) {
    const host = {
      send: (message) => {
        if (message.type === "snapshot" && this.panes.has(part)) this.expect(`${this.id}.${part}`);
        this.model.send({ id: `${this.id}.${part}`, ...message, part });
      },
      openCall: (position) => this.drawer.open(position),
      slider: this.slider,
      footer: this.footer,
    };
    this.parts.set(part, new View(host, element));
  }

  toPart(message) {
    this.settle(`${this.id}.${message.part}`);
    this.parts.get(message.part)?.receive(message);
  }

  close() {
    this.model.off("msg:custom", this.receive);
    for (const { timer } of this.pending.values()) clearTimeout(timer);
    window.clearInterval(this.ageing);
    window.clearTimeout(this.silence);
    this.log.close();
    this.slider?.setPlaying(false);
    this.parts.forEach((part) => part.close?.());
    this.root.remove();
  }

  /** @param {string} why */
  lose(why) {
    this.lost = true;
    for (const id of [...this.pending.keys()]) this.settle(id, `${why} Run this cell again, then retry.`);
    this.listen();
    const rerun = "rerun this cell and the cells above it (Run All). Completed calls are not repeated";
    if (this.frame?.ended) return `To use this card, ${rerun}.`;
    return `To continue, ${rerun}, and an unsafe call that was in flight is not started again.`;
  }

  action(label, type, title) {
    let sent = false;
    const onclick = (event) => {
      if (sent || event.detail > 1) return; // Stop appears where Send was
      sent = true;
      this.send({ type }, (error) => {
        sent = false;
        this.showError(error);
      });
    };
    return make("button", { type: "button", class: `ab-${type}`, title, hidden: true, onclick }, label);
  }

  /** @param {ab.Request} message @param {ab.Done} [done] @param {boolean} [quiet] */
  send(message, done, quiet) {
    this.requests += 1;
    const id = `${this.id}.${this.requests}`;
    this.expect(id, done, quiet);
    // With the run that this view shows, the kernel recognizes a click that an earlier one has overtaken.
    const startsTry = ["update", "run_again"].includes(message.type);
    this.model.send(startsTry ? { ...message, id, shown: this.run } : { ...message, id });
  }

  // Show a busy notice if the kernel does not acknowledge a request promptly, unless it is `quiet`.
  /** @param {string} id @param {ab.Done} done */
  expect(id, done = () => {}, quiet = false) {
    const held = { done, late: false };
    held.timer = setTimeout(() => {
      held.late = !quiet;
      this.showBusy();
    }, BUSY);
    this.pending.set(id, held);
  }

  heard(id) {
    const held = this.pending.get(id);
    if (!held) return;
    clearTimeout(held.timer);
    held.late = false;
    this.showBusy();
  }

  settle(id, error, reply) {
    const held = this.pending.get(id);
    this.heard(id);
    this.pending.delete(id);
    held?.done(error, reply);
  }

  // Not every front end reports a lost kernel, so watch for missing heartbeats while the run is running.
  listen(silent = false) {
    this.silent = silent;
    window.clearTimeout(this.silence);
    const expectsHeartbeat = !silent && !this.lost && this.frame?.tone === "busy";
    if (expectsHeartbeat) this.silence = window.setTimeout(() => this.listen(true), SILENT);
    this.showBusy();
  }

  showBusy() {
    const late = [...this.pending.values()].some((held) => held.late);
    const cell = !this.silent && this.model.widget_manager?.kernel?.status === "busy";
    const text = cell
      ? "⋯ The kernel is busy with a cell and will handle this when the cell finishes. The chat keeps updating."
      : "⋯ The kernel is not responding. If a cell is running, wait for it. After a restart, run this cell again.";
    this.busy.hidden = !late && !this.silent;
    if (this.busy.hidden || this.busy.textContent !== text) this.busy.textContent = this.busy.hidden ? "" : text;
  }

  /** @param {string | undefined} error */
  showError(error) {
    this.error.hidden = !error;
    this.error.textContent = error ? `✗ ${error}` : "";
  }

  /** @param {ab.CardMessage} message */
  on(message) {
    if (message.part) return this.toPart(message);
    if (message.id !== undefined && !String(message.id).startsWith(`${this.id}.`)) return undefined;
    const hadFocus = Boolean(focusedIn(this.root));
    if (message.type === "heard") this.heard(message.id);
    else if (message.type === "snapshot") this.open(message);
    else if (isCardReply(message)) this.settle(message.id, undefined, message);
    else if (message.type === "error") this.fail(message);
    else if (!this.ready) this.waiting.push(message);
    else this.change(message);
    if (hadFocus) this.keepFocus();
    return this.listen();
  }

  redrawAsks() {
    const hadFocus = Boolean(focusedIn(this.root));
    this.asks.show(this.asks.pending);
    if (hadFocus) this.keepFocus();
  }

  // If the focused element is gone, focus the next question, or else the message box. Focus the question and not its
  // button, so that a key meant for the previous question cannot approve this one. While the run works, the focus waits
  // on the conversation, because it never leaves a box in which the user may have started to type.
  keepFocus() {
    const shown = (node) => this.root.contains(node) && !node.closest("[hidden]");
    const current = focusedIn(this.root) ?? null; // a redrawn field or row has passed the focus to its successor
    if (shown(current) && current !== this.waitingFocus) return;
    const ask = /** @type {HTMLElement | null} */ (this.asks.root.querySelector(".ab-ask:not(.ab-ask-unknown)"));
    const box = this.box.box.mode === "follow_up" ? this.box.field : null;
    const next = [ask?.querySelector("input") ?? ask, box, this.log.root].find(shown);
    this.waitingFocus = next === this.log.root ? next : undefined;
    if (next !== current) next?.focus({ preventScroll: !ask });
  }

  /** @param {ab.CardSnapshot} snapshot */
  open({ id, chat, hidden, drafts }) {
    this.ready = true;
    this.settle(id);
    if (this.run !== chat.head.run) this.showRun(chat);
    this.showFrame(chat.frame);
    this.log.open(chat.entries, hidden, drafts);
    this.asks.show(chat.asks);
    this.showQueue(chat.queue);
    this.showBox(chat.box);
    this.waiting.splice(0).forEach((message) => this.change(message));
  }

  /** @param {ab.CardUpdate} message */
  change(message) {
    if (message.type === "entry") this.log.update(message.entry);
    else if (message.type === "draft") this.log.draft(message.draft, message.at);
    else if (message.type === "drafts") this.log.keepDrafts(message.ids);
    else if (message.type === "asks") this.asks.show(message.asks);
    else if (message.type === "queue") this.showQueue(message.queue);
    else if (message.type === "box") this.showBox(message.box);
    else if (message.type === "frame") this.showFrame(message.frame);
    else if (message.type === "exporting") this.footer.showProgress(message.text);
  }

  /** @param {ab.InputStatus[]} queue */
  showQueue(queue) {
    this.queue.show(queue);
    this.box.clearIfStored(queue);
  }

  /** @param {ab.Box} box */
  showBox(box) {
    this.box.show(box);
    this.asks.root.classList.toggle("ab-above-box", Boolean(box.only_if_typed));
  }

  /** @param {ab.Chat} chat */
  showRun({ head: { run }, frame }) {
    this.run = run;
    this.frame = undefined;
    this.runId.textContent = run;
    this.asks.of(run);
    this.drawer.forget();
    this.box.of(run);
    this.log.open([], 0, []);
    this.log.toEnd();
    for (const name of ["timeline", "graph"]) {
      this.parts.get(name)?.close?.();
      this.parts.delete(name);
      this.panes.get(name).replaceChildren();
    }
    this.slider?.setPlaying(false);
    this.slider = new Slider((position) => this.drawer.open(position, (panel) => panel.forker.open()));
    this.tabs.select(frame.tab);
  }

  /** @param {ab.Frame} frame */
  showFrame(frame) {
    const before = this.frame ?? {};
    const wasWorking = this.frame !== undefined && !this.frame.is_finished;
    const changed = (...names) => names.some((name) => frame[name] !== before[name]);
    this.frame = frame;
    this.root.setAttribute("aria-label", `Run: ${frame.title}`);
    this.title.replaceChildren(bdi(frame.title));
    this.title.title = frame.title;
    this.agent.textContent = frame.agent;
    // Write only what has changed, because a screen reader announces every write.
    if (changed("state", "tone", "since", "recorded")) this.showState();
    this.box.offerStop(frame.stop);
    this.cancel.hidden = !frame.cancel;
    this.tries.show(frame, before);
    this.footer.totals.textContent = frame.summary;
    if (frame.is_finished && wasWorking) this.log.keepAnswerInSight();
    this.fit();
  }

  showState() {
    const { state, tone, since, recorded } = this.frame;
    const [first, ...more] = state.split(" · ");
    let ago = "";
    if (recorded) {
      const isRecent = Date.now() - Date.parse(recorded) < 60_000;
      ago = isRecent ? "just now" : `${age(recorded, Date.now())} ago`;
    }
    this.state.className = `ab-state ab-tone-${tone}`;
    this.state.classList.toggle("ab-is-running", this.frame.is_running === true);
    this.state.setAttribute("aria-live", recorded ? "off" : "polite");
    const label = [ago ? `${first} ${ago}` : first, ...more].join(" · ");
    this.state.replaceChildren(`● ${label}`, since ? counting(since) : "");
  }

  /** @param {ab.Failure} failure */
  fail({ id, message }) {
    this.settle(id, message);
    if (!this.ready) this.showError(message);
  }
}

/** @param {ab.CardMessage} message @returns {message is ab.CardReply} */
const isCardReply = (message) => ["done", "panel", "earlier"].includes(message.type);

function tabPane(label) {
  return make("div", { class: "ab-tab", role: "tabpanel", "aria-label": label });
}

export default { initialize: ({ model, missed }) => keep(model, missed), render: rendering(Card) };
