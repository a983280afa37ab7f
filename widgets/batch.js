// The card of a batch or an evaluation. `agentbook/notebook/batch_widget.py` describes the messages.

import { inert, make } from "./dom.js";
import { Footer } from "./footer.js";
import { GraphTab } from "./graph.js";
import { ReviewButtons } from "./review.js";
import { Channel, RunTable } from "./run_table.js";
import { keep, keptFor, rendering } from "./shell.js";
import { Tabs } from "./tabs.js";

class BatchCard {
  /** @type {Partial<ab.Batch>} */
  shown = {};

  /** @param {ab.Model<ab.Batch | ab.Exporting | ab.Failure>} model @param {HTMLElement} el */
  constructor(model, el) {
    this.channel = new Channel(model, (message) => this.receive(message));
    this.head = make("div", { class: "ab-batch-head" }, "Loading the batch…");
    this.previous = this.step("Previous try", "‹", -1);
    this.next = this.step("Next try", "›", 1);
    this.position = make("span", { "aria-live": "polite" });
    this.tries = make("span", { class: "ab-batch-tries", hidden: true }, this.previous, this.position, this.next);
    this.progress = make("progress", { "aria-label": "Progress" });
    this.summary = make("div");
    this.review = new ReviewButtons((message) => this.channel.send(message), "Keep these answers");
    const allow = (event) => event.detail > 1 || this.channel.send({ type: "allow_effects" });
    this.allowEffects = make("button", { type: "button", onclick: allow });
    this.otherBook = make("span", { class: "ab-review", hidden: true }, this.allowEffects);
    /** @type {RunTable<ab.Batch["lines"][number]>} */
    this.table = new RunTable(this.channel, "Filter the rows", (line) => line.cells.map(inert));
    this.sample = make("div", { class: "ab-averages" });
    this.tablePane = make("div", { role: "tabpanel", "aria-label": "Table" });
    this.tablePane.append(this.summary, this.review.root, this.otherBook, this.table.root);
    this.graphPane = make("div", { role: "tabpanel", "aria-label": "Graph" }, this.sample);
    this.footer = new Footer(model, (message, done) =>
      this.channel.send(message, (reply) => done(reply.message, reply)),
    );
    const tabs = new Tabs("Views of the batch", (name) => this.showTab(name));
    tabs.show([
      ["table", "Table"],
      ["graph", "Graph"],
    ]);
    tabs.select("table");
    const top = make("div", { class: "ab-top" }, this.head, this.tries, tabs.root);
    this.root = make("div", { class: "agentbook-run ab-batch", role: "group" });
    this.root.append(top, this.progress, this.tablePane, this.graphPane, this.footer.root);
    el.append(this.root);

    keptFor(model).forEach((message) => this.receive(message));
    if (!this.shown.head) this.channel.send({ type: "snapshot" });
  }

  /** @param {string} label @param {string} sign @param {number} offset */
  step(label, sign, offset) {
    const onclick = () => {
      if (button.ariaDisabled !== "true") this.channel.send({ type: "try", number: this.shown.number + offset });
    };
    const button = make("button", { type: "button", "aria-label": label, title: label, onclick }, sign);
    return button;
  }

  /** @param {ab.Batch | ab.Exporting | ab.Failure} message */
  receive(message) {
    if (message.type === "error") this.summary.textContent = `✕ ${message.message}`;
    if (message.type === "snapshot") this.show(message);
    if (message.type === "exporting") this.footer.showProgress(message.text);
  }

  /** @param {ab.Batch} card */
  show(card) {
    const hasEnded = card.fraction === null && !this.progress.hidden;
    const isOtherTry = card.number !== this.shown.number;
    this.shown = card;
    this.tries.hidden = card.tries < 2;
    this.position.textContent = `try ${card.number} of ${card.tries}`;
    // Not `disabled`, which would take the keyboard's focus away at the first and the last try.
    this.previous.ariaDisabled = String(card.number === 1 || card.fraction !== null);
    this.next.ariaDisabled = String(card.number === card.tries);
    this.root.setAttribute("aria-label", `Batch: ${card.title}`);
    this.head.replaceChildren(...inert(card.head));
    this.summary.replaceChildren(...inert(card.summary));
    this.review.show(card.question);
    this.otherBook.hidden = !card.allow_effects;
    this.allowEffects.textContent = card.allow_effects;
    this.progress.hidden = card.fraction === null;
    this.progress.value = card.fraction;
    if (!this.table.filter.matches(":focus")) this.table.filter.value = card.text;
    const isLong = card.fold ? card.lines.length >= 10 : card.lines.length + card.more > 10;
    this.table.tools.hidden = !(isLong || card.text || this.table.filter.matches(":focus"));
    this.table.setColumns(card.columns);
    this.table.show(card.lines, card.more);
    this.table.foot.classList.toggle("ab-folded", Boolean(card.fold));
    if (card.fold) this.table.more.textContent = card.fold;
    if ((hasEnded || isOtherTry) && this.graph) this.requestGraph();
  }

  /** @param {string} name */
  showTab(name) {
    this.tablePane.hidden = name !== "table";
    this.graphPane.hidden = name !== "graph";
    this.graph?.hide();
    this.footer.offer();
    this.footer.root.hidden = this.footer.button.hidden && name !== "graph";
    if (name !== "graph") return;
    if (!this.graph || !this.progress.hidden) this.requestGraph();
    if (!this.graph) this.graph = new GraphTab({ footer: this.footer }, this.graphPane);
    this.graph.show();
  }

  requestGraph() {
    this.channel.send({ type: "graph" }, (reply) => {
      this.sample.textContent = reply.note ?? "";
      this.graph.receive(/** @type {ab.Graph | ab.Failure} */ (reply));
    });
  }

  close() {
    this.channel.close();
    this.table.close();
    this.root.remove();
  }
}

export default { initialize: ({ model, missed }) => keep(model, missed), render: rendering(BatchCard) };
