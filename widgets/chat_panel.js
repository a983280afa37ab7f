// The panel that opens on a call. `agentbook/views/chat/call_panel.py` renders its tabs.

import { Forker, Repeater } from "./chat_forms.js";
import { bdi, copyable, isEscape, isField, make } from "./dom.js";
import { Tabs } from "./tabs.js";

export class Panel {
  // `preview` is shown until the tabs arrive, because a request waits while the kernel runs a cell.
  /** @param {string} position @param {ab.Send} send @param {Element[]} preview */
  constructor(position, send, preview = []) {
    this.position = position;
    this.send = send;
    this.forker = new Forker(position, send);
    this.repeater = new Repeater(position, send);
    const actions = [this.repeater, this.forker];
    this.tabs = new Tabs("Details of the call", (name, label) => {
      this.body.setAttribute("aria-label", label);
      this.body.replaceChildren(...copyable(this.contents.get(name)));
      this.forker.follow(name);
    });
    const loading = make("div", { class: "ab-label" }, "Loading… If a cell is running, this loads when it finishes.");
    this.body = make(
      "div",
      { class: "ab-pane", tabindex: 0, role: "tabpanel", "aria-label": "Preview" },
      ...preview,
      loading,
    );
    const buttons = make("div", { class: "ab-actions" }, ...actions.map(({ button }) => button));
    const bar = make("div", { class: "ab-tabbar" }, this.tabs.root, buttons);
    this.root = make("div", { class: "ab-panel" }, bar, ...actions.map(({ form }) => form), this.body);
  }

  load() {
    const done = (error, reply) => {
      if (this.awaited !== done) return;
      if (error) this.body.append(make("div", { class: "ab-wrong", role: "alert" }, `✗ ${error}`));
      else this.show(reply);
    };
    this.awaited = done;
    this.send({ type: "panel", position: this.position }, done, true);
  }

  /** @param {ab.Reply} reply */
  show({ tabs, again }) {
    this.repeater.offer(again);
    const focused = this.tabs.root.contains(document.activeElement);
    this.contents = new Map(tabs.map(([name, , html]) => [name, html]));
    this.unread = this.contents.has("unread");
    this.tabs.show(tabs);
    const wasRead = this.tabs.chosen === "unread" && !this.unread;
    const selected = this.tabs.select(wasRead ? "read" : this.tabs.chosen);
    if (focused) selected.focus();
  }
}

// The panel of a call that the user has opened from the timeline or the graph.
export class Drawer {
  /** @param {ab.Send} send @param {ab.ShowError} showError */
  constructor(send, showError) {
    this.send = send;
    this.showError = showError;
    this.panels = new Map(); // position -> panel, which may hold an edit for a fork
    this.root = make("div", { class: "ab-drawer ab-talk", role: "group", tabindex: -1, hidden: true });
    this.root.addEventListener("keydown", (event) => isEscape(event) && this.close());
  }

  /** @param {string} position @param {(panel: Panel) => void} onOpen */
  open(position, onOpen = () => {}) {
    this.position = position;
    this.opener = /** @type {HTMLElement | null} */ (this.root.getRootNode().activeElement);
    this.send({ type: "panel", position }, (error, reply) => {
      this.showError(error);
      if (error || position !== this.position) return;
      const panel = this.panels.get(position) ?? new Panel(position, this.send);
      this.panels.set(position, panel);
      panel.show(reply);
      const close = make("button", { type: "button", class: "ab-close", onclick: () => this.close() }, "Close");
      this.root.replaceChildren(make("div", { class: "ab-drawn" }, bdi(reply.title), close), panel.root);
      this.root.setAttribute("aria-label", reply.title);
      this.root.hidden = false;
      // Behind a running cell, the reply comes late, and the user may be typing elsewhere by then.
      const focused = this.root.getRootNode().activeElement;
      if (focused === this.opener || !isField(focused)) {
        this.root.focus({ preventScroll: true }); // scrolling would center the drawer, and push its call out of sight
        this.root.scrollIntoView?.({ block: "nearest" });
      }
      onOpen(panel);
    });
  }

  // Call this when the card shows another run.
  forget() {
    this.panels.clear();
  }

  close() {
    if (this.root.contains(this.root.getRootNode().activeElement)) this.opener?.focus();
    this.position = undefined;
    this.root.hidden = true;
  }
}
