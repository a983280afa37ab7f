// A card's tries: the switch between them, the bar that starts another, and the comparison of two.
// `agentbook/views/cell_changes.py` describes a frame's `cell`.

import { bdi, confirming, inert, make } from "./dom.js";

const AGENT_CHANGED = "The agent has changed since this run started.";
/** @type {ab.CellFacts} */
const NO_CELL = { tries: [], number: 0, unfinished: [], changes: [], unsafe: "" };

export class Tries {
  // `root` belongs in the card's header, and `notices` and `comparison` below that.
  /** @param {ab.Send} send @param {ab.ShowError} showError */
  constructor(send, showError) {
    /** @type {ab.Send} */
    this.send = (message, done) => {
      send(message, (error, reply) => {
        showError(error);
        done?.(error, reply);
      });
    };
    this.previous = this.step("Previous try", "‹", -1);
    this.next = this.step("Next try", "›", 1);
    this.position = make("span", { "aria-live": "polite" });
    this.steps = make("span", {}, this.previous, this.position, this.next);
    const onclick = () => this.showComparison(this.comparison.hidden);
    this.compare = make("button", { type: "button", "aria-expanded": "false", onclick }, "Compare");
    this.root = make("span", { class: "ab-tries", hidden: true }, this.steps, " ", this.compare);
    const region = { class: "ab-compared", role: "group", "aria-label": "Comparison", tabindex: 0, hidden: true };
    this.comparison = make("div", region);

    this.fork = this.action("Fork and compare", "fork_and_compare", () => this.showComparison(true));
    this.fork.classList.add("ab-primary");
    this.fork.title = "Tries your current code. A call with an effect gets its recorded result, or waits for approval.";
    this.newRun = this.action("New run", "new_run");
    this.newRun.title = "Starts again with your current code, and calls the model and every tool for real.";
    this.back = this.action("Back to the original", "show_original", () => this.showComparison(false));
    this.forkEdited = this.action("Fork from here", "fork_edited");
    this.forkEdited.classList.add("ab-primary");
    this.forkEdited.title = "Replaces the message in a copy of the conversation. A new effect waits for approval.";
    this.sendEdited = this.action("Send as a new message", "send_edited");
    this.sendEdited.title = "Adds the message to the end of this conversation, as --again does.";
    this.notice = make("div", { role: "status" });
    this.bar = make("div", { class: "ab-bar ab-news", hidden: true }, this.notice, this.fork, this.back, this.newRun);
    this.changes = make("div", { class: "ab-changes", role: "group", "aria-label": "Changes", tabindex: 0 });
    this.bar.append(this.forkEdited, this.sendEdited, this.changes);
    this.unfinished = make("div", { role: "status" });
    this.notices = make("div", {}, this.bar, this.unfinished);
  }

  step(label, sign, by) {
    const onclick = () => this.neighbour(by) && this.send({ type: "show_try", run: this.neighbour(by) });
    return make("button", { type: "button", class: "ab-step", "aria-label": label, title: label, onclick }, sign);
  }

  action(label, type, then) {
    const onclick = (event) => {
      // After the first click of a double click, another button may be under the pointer.
      if (this.sending || event.detail > 1) return;
      this.sending = true;
      this.send({ type }, (error) => {
        this.sending = false;
        if (!error) then?.();
      });
    };
    return make("button", { type: "button", class: `ab-${type}`, onclick }, label);
  }

  neighbour(by) {
    return this.cell.tries[this.cell.number - 1 + by];
  }

  showComparison(isShown) {
    this.comparison.hidden = !isShown;
    this.compare.setAttribute("aria-expanded", isShown);
    if (!isShown) return;
    const done = (error, reply) => {
      if (this.awaited === done) this.comparison.replaceChildren(...inert(error ? "" : reply.comparison));
    };
    this.awaited = done;
    this.send({ type: "compare" }, done);
  }

  // `before` is the previous frame of the same run. Write only what differs: a screen reader announces every write.
  /** @param {ab.Frame} frame @param {Partial<ab.Frame>} before */
  show(frame, before) {
    const differs = (name) => JSON.stringify(frame[name]) !== JSON.stringify(before[name]);
    const changed = (...names) => !before.title || names.some(differs);
    this.cell = frame.cell ?? NO_CELL;
    const isEdited = this.cell.changes.length > 0;
    if (changed("cell")) this.showCell(this.cell);
    if (changed("cell", "lead", "news")) {
      const lead = isEdited ? `${AGENT_CHANGED} ${frame.lead}` : frame.lead;
      this.notice.replaceChildren(make("b", {}, lead), ` ${frame.news}`);
      this.changes.replaceChildren(...this.cell.changes.map(changeRow));
      this.changes.hidden = !isEdited;
    }
    this.root.hidden = this.steps.hidden && !frame.original;
    this.fork.hidden = !isEdited || frame.tone === "busy";
    this.forkEdited.hidden = !frame.edited;
    this.sendEdited.hidden = !frame.edited;
    this.back.hidden = !frame.original;
    this.newRun.hidden = !frame.new_run;
    this.bar.hidden = !(isEdited || frame.lead || frame.news || frame.new_run);
    if (changed("state", "ended")) this.showComparison(!this.comparison.hidden && !this.root.hidden);
  }

  /** @param {ab.CellFacts} cell */
  showCell({ tries, number, unfinished, unsafe }) {
    this.steps.hidden = tries.length < 2;
    this.position.textContent = this.steps.hidden ? "" : `try ${number} of ${tries.length}`;
    // Not `disabled`, which would take the focus away.
    this.previous.setAttribute("aria-disabled", !this.neighbour(-1));
    this.next.setAttribute("aria-disabled", !this.neighbour(1));
    this.newRun.textContent = unsafe ? `New run (may call ${unsafe} again)` : "New run";
    const notices = unfinished.map(([run, sentence]) => {
      const cancel = confirming("Cancel that run", () => this.send({ type: "cancel_try", run }));
      return make("div", { class: "ab-notice" }, sentence, " ", cancel);
    });
    this.unfinished.replaceChildren(...notices);
  }
}

/** @param {ab.Change} change */
function changeRow({ part, pieces }) {
  const marked = pieces.map(([text, change]) => (["del", "ins"].includes(change) ? make(/** @type {ab.Mark} */ (change), {}, text) : text));
  const difference = marked.length > 0 ? make("bdi", {}, ...marked) : bdi("changed");
  return make("div", { class: "ab-change" }, bdi(part), " ", difference);
}
