// The timeline of an exported run, with its slider. The run has no book, so it can neither change nor be forked.

import { Drawer } from "./chat_panel.js";
import { inert, make, viewName } from "./dom.js";
import { rendering } from "./shell.js";
import { TimelineTab } from "./timeline.js";

class LoadedRunView {
  /** @param {ab.Model} model @param {HTMLElement} el */
  constructor(model, el) {
    this.model = model;
    this.name = viewName();
    const error = make("div", { class: "ab-wrong", role: "alert" });
    const drawer = new Drawer(
      (message, done) => this.requestPanel(message, done),
      (text) => error.replaceChildren(text ?? ""),
    );
    const pane = make("div", { class: "ab-tab" });
    const heading = inert(model.get("heading"));
    this.root = make("div", { class: "agentbook-run ab-live-card ab-loaded" }, ...heading, pane, drawer.root, error);
    el.append(this.root);
    model.on("msg:custom", (message) => this.receive(message));
    const host = { send: (message) => model.send(message), openCall: (position) => drawer.open(position) };
    this.timeline = new TimelineTab(host, pane);
  }

  /** @param {ab.Request} message @param {ab.Done} [done] */
  requestPanel(message, done) {
    this.awaited = { id: `${this.name}.${message.position}`, done };
    this.model.send({ ...message, id: this.awaited.id });
  }

  receive(message) {
    if (message.id !== this.awaited?.id) this.timeline.receive(message);
    else if (message.type === "error") this.awaited.done(message.message);
    else this.awaited.done(undefined, message);
  }

  close() {
    this.timeline.close();
    this.root.remove();
  }
}

export default { render: rendering(LoadedRunView) };
