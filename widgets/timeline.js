// The live timeline of a run. `agentbook/views/timeline.py` describes the messages, and every word shown comes from
// there too. What models and tools chose is hostile: it reaches the page as text only.

import { bdi, explained, make, plural, standing, viewName } from "./dom.js";
import { Walks } from "./walk.js";

const FULL = 3; // a run of so few turns is shown unfolded
const INCIDENTS = 30; // older incidents are folded to their headline
const GROUP = 12; // so many folded turns in a row become one line
const RECORD_CHARACTERS = 100_000;

class View {
  constructor(model, el) {
    this.model = model;
    this.id = viewName();
    this.blocks = new Map(); // id -> block
    this.order = []; // ids, by turn and attempt
    this.shown = new Map(); // what an element shows -> { element, of }
    this.toggled = new Map(); // id -> open, where the reader said so
    this.record = null; // the record that is open: { block, seq, other, row, column, request, text }
    this.requests = 0;
    this.walks = new Walks();
    this.words = { states: {}, marks: {}, terms: {}, kinds: {} };

    this.top = make("div", { class: "ab-head" }, "asking for the timeline…");
    this.legend = make("div", { class: "ab-legend", hidden: true });
    this.body = make("div", { class: "ab-body", tabindex: 0, role: "group", "aria-label": "rounds" });
    this.glossary = make("details", { class: "ab-words", hidden: true });
    const parts = [this.top, this.legend, this.body, this.glossary];
    this.root = make("div", { class: "agentbook-run", role: "figure" }, ...parts);
    this.root.addEventListener("keydown", (event) => this.key(event));
    el.append(this.root);

    this.receive = (message) => this.on(message);
    model.on("msg:custom", this.receive);
    model.send({ type: "snapshot", id: this.ask() });
  }

  close() {
    this.model.off("msg:custom", this.receive);
    if (this.frame !== undefined) cancelAnimationFrame(this.frame);
    this.root.remove();
  }

  ask() {
    return `${this.id}.${(this.requests += 1)}`;
  }

  on(message) {
    if (message.id !== undefined && !String(message.id).startsWith(`${this.id}.`)) return;
    if (message.type === "snapshot") this.open(message);
    else if (message.type === "error") this.fail(message);
    else if (message.type === "record") this.fill(message);
    else if (!this.ready) return; // the snapshot will hold it
    else if (message.type === "block") this.put(message.block);
    else if (message.type === "head") this.head = message.head;
    else if (message.type === "select") this.select(message.seq);
    if (this.ready) this.later();
  }

  open({ timeline, words, fresh }) {
    this.ready = true;
    this.words = words;
    this.head = timeline.head;
    this.blocks.clear();
    this.order = [];
    timeline.blocks.forEach((block) => this.put(block, fresh ?? Infinity));
    const terms = Object.entries(words.terms).flatMap(([term, said]) => [make("dt", {}, term), make("dd", {}, said)]);
    this.glossary.replaceChildren(make("summary", {}, "what these words mean"), make("dl", {}, ...terms));
    this.glossary.hidden = false;
    this.draw();
    this.body.scrollTop = this.body.scrollHeight;
  }

  put(block, since) {
    this.walks.see(this.blocks.get(block.id), block, since);
    if (!this.blocks.has(block.id)) {
      const after = ({ place, iteration, attempt }) =>
        place - block.place || iteration - block.iteration || attempt - block.attempt;
      let at = this.order.length;
      while (at > 0 && after(this.blocks.get(this.order[at - 1])) > 0) at -= 1;
      this.order.splice(at, 0, block.id);
    }
    this.blocks.set(block.id, block);
  }

  later() {
    this.frame ??= requestAnimationFrame(() => {
      this.frame = undefined;
      this.draw();
    });
  }

  // Drawing: only what changed is made anew, so that a long run costs what its newest turn costs.

  draw() {
    const followed = this.body.scrollHeight - this.body.scrollTop - this.body.clientHeight < 24;
    const focus = this.focused();
    this.drawHead();
    const kept = new Map();
    let place = this.body.firstChild;
    for (const item of this.layout()) {
      const held = this.shown.get(item.key);
      const fresh = held && item.of.length === held.of.length && item.of.every((one, at) => one === held.of[at]);
      const element = fresh ? held.element : item.make();
      kept.set(item.key, { element, of: item.of });
      if (element === place) place = place.nextSibling;
      else this.body.insertBefore(element, place);
    }
    while (place?.nextSibling) place.nextSibling.remove();
    place?.remove();
    this.shown = kept;
    if (focus) this.chip(focus)?.focus();
    if (followed) this.body.scrollTop = this.body.scrollHeight;
  }

  drawHead() {
    const { head } = this;
    if (this.drawnHead !== head) {
      this.drawnHead = head;
      this.root.setAttribute("aria-label", `Run ${head.run}`);
      this.top.replaceChildren(
        make("b", {}, bdi(head.run)),
        head.agent ? make("span", { class: "ab-dim" }, bdi(head.agent)) : "",
        standing(head, this.words),
        make("span", { class: "ab-push" }),
        make("span", { class: "ab-dim" }, ...this.terms(head.detail)),
      );
    }
    const used = new Set();
    for (const block of this.blocks.values()) {
      for (const { chips, mark } of block.rows) {
        for (const chip of chips) used.add(chip.state).add(chip.kind);
        if (mark) used.add(mark.kind);
      }
    }
    const known = { ...this.words.states, ...this.words.marks };
    const signs = Object.keys(known).filter((sign) => used.has(sign));
    if (this.drawnSigns === signs.join()) return;
    this.drawnSigns = signs.join();
    this.legend.hidden = signs.length === 0;
    this.legend.replaceChildren(
      ...signs.map((state) => {
        const { sign, word, meaning } = known[state];
        return make("span", { title: meaning }, make("i", { class: `ab-of-${state}` }, sign), ` ${word}`);
      }),
    );
  }

  // What stands in the body: open turns, folded turns, and runs of folded turns as one line.
  layout() {
    const items = [];
    let folded = [];
    const flush = () => {
      const group = folded.length >= GROUP ? `g${folded[0]}` : undefined;
      if (group) items.push(this.groupItem(group, folded));
      if (!group || this.toggled.get(group)) for (const id of folded) items.push(this.turnItem(id, false));
      folded = [];
    };
    const unfolded = this.unfolded();
    for (const id of this.order) {
      if (!unfolded.has(id)) folded.push(id);
      else {
        flush();
        items.push(this.turnItem(id, true));
      }
    }
    flush();
    return items;
  }

  unfolded() {
    const headings = this.order.filter((id) => this.blocks.get(id).rows.length === 0);
    const turns = this.order.filter((id) => this.blocks.get(id).rows.length > 0);
    const incidents = turns.filter((id) => !this.blocks.get(id).quiet).slice(-INCIDENTS);
    const open = new Set([...headings, ...turns.slice(turns.length <= FULL ? 0 : -1), ...incidents]);
    for (const [id, said] of this.toggled) open[said ? "add" : "delete"](id);
    return open;
  }

  turnItem(id, open) {
    const block = this.blocks.get(id);
    const record = open && this.record?.block === id ? this.record : undefined;
    return { key: id, of: [block, open, record, record?.text], make: () => this.turn(block, open, record) };
  }

  groupItem(key, ids) {
    const open = Boolean(this.toggled.get(key));
    const [first, last] = [this.blocks.get(ids[0]), this.blocks.get(ids.at(-1))];
    const count = () => make("em", {}, plural(ids.length, "round"));
    const records = ` folded · record ${first.first}–${last.last}`;
    const label = () => [`rounds ${first.iteration + 1}–${last.iteration + 1} · `, count(), records];
    const line = () => make("section", { class: "ab-turn" }, this.toggle(key, open, label()));
    return { key, of: [open, ids.length, last], make: line };
  }

  toggle(key, open, label) {
    const onclick = () => {
      this.toggled.set(key, !open);
      this.draw();
      this.body.querySelector(`[data-toggle="${key}"]`)?.focus();
    };
    const attributes = { class: "ab-toggle", type: "button", "aria-expanded": String(open), "data-toggle": key };
    return make("button", { ...attributes, onclick }, ...label);
  }

  turn(block, open, record) {
    const title = [`${block.title} · `, make("em", {}, block.headline)];
    if (block.rows.length === 0) {
      return make("section", { class: "ab-turn ab-heading" }, make("h4", { class: "ab-title" }, ...title));
    }
    const line = this.toggle(block.id, open, open ? title : [...title, ` · ${block.line}`]);
    if (!open) return make("section", { class: "ab-turn ab-folded" }, line);
    const story = block.story && make("p", { class: "ab-story" }, block.story);
    return make("section", { class: "ab-turn" }, line, story, this.grid(block), record && this.panel(record));
  }

  grid(block) {
    const [start, end] = block.left_out ?? [];
    const columns = block.columns.map((_, at) => (at < start || !block.left_out ? at : at + end - start));
    const labels = block.columns.map(({ label }) => this.terms(label));
    if (block.left_out) {
      columns.splice(start, 0, null);
      labels.splice(start, 0, [`… ${end - start} more …`]);
    }
    const header = labels.map((label) => make("th", { class: "ab-pos", scope: "col" }, ...label));
    const body = make("tbody");
    block.rows.forEach((row, number) => {
      if (row.fence) body.append(this.fence(row.fence, columns.length + 2));
      body.append(this.row(block, row, number, columns));
    });
    const head = make("thead", {}, make("tr", {}, make("td"), ...header, make("td")));
    return make("div", { class: "ab-scroll" }, make("table", { class: "ab-grid" }, head, body));
  }

  fence(fence, span) {
    const kind = `ab-fence${fence.closed ? " ab-closed" : ""}`;
    const text = make("span", {}, make("span", {}, ...this.terms(fence.text)));
    return make("tr", {}, make("td", { class: kind, colspan: span }, text));
  }

  row(block, row, number, columns) {
    const who = make("th", { class: `ab-who${row.state === "live" ? " ab-live" : ""}`, scope: "row" });
    who.append(make("b", {}, bdi(row.holder)), make("small", {}, ...this.terms(row.note)));
    const line = make("tr", {}, who);
    const chips = new Map(row.chips.map((chip) => [chip.column, chip]));
    const end = Math.max(-1, ...chips.keys());
    const shown = columns.findIndex((column) => column !== null && column > end);
    const cells = shown < 0 ? columns : columns.slice(0, shown);
    for (const column of cells) {
      line.append(chips.has(column) ? this.cell(block, chips.get(column), number) : make("td"));
    }
    line.append(this.mark(row.mark, columns.length + 1 - cells.length));
    return line;
  }

  mark(mark, span) {
    if (!mark) return make("td", { colspan: span });
    const kind = mark.kind === "fenced" ? "fence-mark" : mark.kind;
    return make("td", { class: `ab-mark ab-${kind}`, colspan: span }, ...this.terms(mark.text));
  }

  cell(block, chip, row) {
    const word = this.words.states[chip.state] ?? { sign: "", meaning: "" };
    const kind = this.words.kinds[chip.kind] ?? "";
    const children = [kind, make("b", {}, bdi(chip.name)), chip.declared ? ` ${chip.declared}` : ""];
    children.push(make("small", {}, `${word.sign} ${chip.note}`));
    const seq = chip.seq === undefined ? "" : `Record ${chip.seq}. `;
    const title = `${seq}${word.meaning}${chip.key ? ` Key: ${chip.key}` : ""}`;
    const button = make(
      "button",
      {
        class: "ab-open", type: "button", title, "data-block": block.id, "data-row": row, "data-column": chip.column,
        "aria-expanded": chip.seq === undefined ? undefined : String(this.opened(block, chip, row)),
        onclick: () => this.choose(block, chip, row),
      },
      make("span", {}, ...children),
    );
    const where = `${chip.cursor ? " ab-cursor" : ""}${chip.live ? " ab-first" : ""}`;
    const due = this.walks.delay(block, row, chip);
    const cell = make("td", { class: `ab-chip ab-${chip.state}${where}${due === undefined ? "" : " ab-walked"}` }, button);
    if (due !== undefined) cell.style.animationDelay = `${Math.round(due)}ms`;
    return cell;
  }

  terms(text) {
    return explained(text, this.words.terms);
  }

  // Records: a chip opens the record it stands for.

  choose(block, chip, row) {
    if (chip.seq === undefined) return;
    if (this.opened(block, chip, row)) return this.shut();
    this.show({ block: block.id, row, column: chip.column, seq: chip.seq, other: chip.began });
    this.draw();
    this.chip(this.record)?.focus();
  }

  opened(block, chip, row) {
    return this.record?.block === block.id && this.record.row === row && this.record.column === chip.column;
  }

  shut() {
    const where = this.record;
    this.record = null;
    this.draw();
    this.chip(where)?.focus();
  }

  show(where) {
    this.record = { ...where, request: this.ask(), text: `asking for record ${where.seq}…` };
    this.model.send({ type: "record", id: this.record.request, seq: where.seq });
  }

  select(seq) {
    for (const block of this.blocks.values()) {
      for (const [row, { chips }] of block.rows.entries()) {
        const chip = chips.find((one) => one.seq === seq || one.began === seq);
        const other = chip?.seq === seq ? chip.began : chip?.seq;
        if (chip) return this.reveal({ block: block.id, row, column: chip.column, seq, other });
      }
    }
    const within = [...this.blocks.values()].find((block) => block.left_out && block.first <= seq && seq <= block.last);
    if (within) this.reveal({ block: within.id, seq }); // its chip is among those that are left out
    return undefined;
  }

  reveal(where) {
    this.toggled.set(where.block, true);
    this.show(where);
    this.draw();
    this.chip(this.record)?.scrollIntoView?.({ block: "nearest", inline: "nearest" });
  }

  fill({ id, record }) {
    if (this.record?.request !== id) return;
    const text = JSON.stringify(record, null, 2);
    const cut = text.length > RECORD_CHARACTERS;
    const rest = cut ? `\n… cut: ${plural(text.length, "character")} in all` : "";
    this.record.text = text.slice(0, RECORD_CHARACTERS) + rest;
  }

  fail({ id, message }) {
    if (this.record?.request === id) this.record.text = message;
    else if (!this.ready) this.top.replaceChildren(make("span", { class: "ab-state ab-alarm" }, `✗ ${message}`));
  }

  panel(record) {
    const bar = make("div", { class: "ab-bar" }, make("b", {}, `record ${record.seq}`));
    if (record.other !== undefined) {
      const onclick = () => {
        this.show({ ...record, seq: record.other, other: record.seq });
        this.draw();
      };
      const word = record.other < record.seq ? "how it was started" : "how it ended";
      bar.append(make("button", { type: "button", onclick }, `${word}: record ${record.other}`));
    }
    bar.append(make("button", { type: "button", onclick: () => this.shut() }, "close"));
    const attributes = { class: "ab-record", role: "region", "aria-label": `record ${record.seq}` };
    return make("div", attributes, bar, make("pre", { tabindex: 0 }, record.text));
  }

  // Keys: arrows walk the chips. Nothing typed here may reach the notebook, whose keys delete cells.

  key(event) {
    if (!event.ctrlKey && !event.metaKey && !event.altKey) event.stopPropagation();
    if (event.key === "Escape" && this.record) return this.shut();
    const here = this.focused();
    const step = { ArrowLeft: [0, -1], ArrowRight: [0, 1], ArrowUp: [-1, 0], ArrowDown: [1, 0] }[event.key];
    if (!here || !step) return undefined;
    const { columns: { length = 0 } = {}, left_out: [start, end] = [0, 0] } = this.blocks.get(here.block) ?? {};
    const columns = length + end - start;
    let [row, column] = [here.row + step[0], here.column + step[1]];
    while (step[1] !== 0 && column >= 0 && column < columns && !this.chip({ ...here, row, column })) column += step[1];
    const next = this.chip({ block: here.block, row, column });
    if (next) event.preventDefault();
    return next?.focus();
  }

  focused() {
    const at = this.root.contains(document.activeElement) ? document.activeElement.dataset : undefined;
    return at?.block === undefined ? undefined : { block: at.block, row: Number(at.row), column: Number(at.column) };
  }

  chip({ block, row, column }) {
    return this.body.querySelector(`[data-block="${block}"][data-row="${row}"][data-column="${column}"]`);
  }
}

export default {
  render({ model, el }) {
    const view = new View(model, el);
    return () => view.close();
  },
};
