// What a card shows about its cell: the switch between the cell's runs, and the notices of `agentbook/views/cell_changes.py`.

import { bdi, confirming, make } from "./dom.js";

const COMPARISON_TAGS = new Set("b bdi del details div ins small span summary".split(" "));

// The kernel has already escaped the comparison's text. As a second defence, copy only allowed elements.
function comparisonNode(node) {
  if (node.localName === "style") return "";
  if (!COMPARISON_TAGS.has(node.localName)) return node.textContent;
  return make(node.localName, { class: node.className || undefined }, ...[...node.childNodes].map(comparisonNode));
}

export class Tries {
  // `send` sends a message to the kernel, and shows its error.
  constructor(send) {
    this.send = send;
    const step = (label, sign, by) => {
      const onclick = () => this.neighbour(by) && send({ type: "show_try", run: this.neighbour(by) });
      return make("button", { type: "button", class: "ab-step", "aria-label": label, title: label, onclick }, sign);
    };
    this.previous = step("Previous try", "‹", -1);
    this.next = step("Next try", "›", 1);
    this.position = make("span", { "aria-live": "polite" });
    this.compare = make("button", { type: "button", "aria-expanded": "false", onclick: () => this.toggle() }, "Compare tries");
    this.root = make("span", { class: "ab-tries", hidden: true }, this.previous, this.position, this.next, " ", this.compare);
    this.comparison = make("div", { class: "ab-compared", role: "group", "aria-label": "comparison of two tries", hidden: true });
    this.notices = make("div", { role: "status" });
  }

  neighbour(by) {
    return this.cell.tries[this.cell.number - 1 + by];
  }

  toggle() {
    this.comparison.hidden = !this.comparison.hidden;
    this.compare.setAttribute("aria-expanded", !this.comparison.hidden);
    this.refresh();
  }

  // Compare this try with the previous one; the first try with the second.
  refresh() {
    const run = this.neighbour(-1) ?? this.neighbour(1);
    if (run && !this.comparison.hidden) this.send({ type: "compare_try", run });
  }

  compared(html) {
    this.comparison.replaceChildren(...[...new DOMParser().parseFromString(html, "text/html").body.childNodes].map(comparisonNode));
  }

  show(cell = { tries: [], unfinished: [], changes: [] }) {
    if (JSON.stringify(cell) === JSON.stringify(this.cell)) return;
    this.cell = cell;
    this.root.hidden = cell.tries.length < 2;
    this.position.textContent = this.root.hidden ? "" : `try ${cell.number} of ${cell.tries.length}`;
    // Not `disabled`, which would take the focus away.
    this.previous.setAttribute("aria-disabled", !this.neighbour(-1));
    this.next.setAttribute("aria-disabled", !this.neighbour(1));
    const notice = (...children) => make("div", { class: "ab-notice" }, ...children);
    const changed = notice(make("b", {}, "The agent has changed since this run started."), ...cell.changes.map(changeRow));
    const unfinished = cell.unfinished.map(([run, sentence]) => {
      const cancel = confirming("Cancel that run", () => this.send({ type: "cancel_try", run }));
      return notice(sentence, " ", cancel);
    });
    this.notices.replaceChildren(...(cell.changes.length > 0 ? [changed] : []), ...unfinished);
  }
}

function changeRow({ part, pieces }) {
  const marked = pieces.map(([text, change]) => (change ? make(change === "del" ? "del" : "ins", {}, text) : text));
  return make("div", { class: "ab-change" }, bdi(part), " ", make("bdi", {}, ...(marked.length > 0 ? marked : ["changed"])));
}
