// The transcript of the chat: one node for each entry, rebuilt only when the entry changes.

import { Forker, Sampler } from "./chat_forms.js";
import { Panel, inert } from "./chat_panel.js";
import { bdi, make, plural } from "./dom.js";

const STUCK = 24; // within this many pixels of the end, the transcript scrolls automatically

const MARKDOWN = new Set("a blockquote br code div em hr li ol p pre s strong table tbody td th thead tr ul".split(" "));

export function copyButton(what, text) {
  const onclick = async () => {
    try {
      await navigator.clipboard.writeText(text());
      button.textContent = "Copied";
    } catch {
      button.textContent = "Cannot copy: select the text";
    }
  };
  const button = make("button", { type: "button", class: "ab-copy", "aria-label": `Copy ${what}`, onclick }, "Copy");
  return button;
}

// The kernel has already escaped the text and rendered its Markdown. As a second defence, copy only allowed elements.
const formatted = (html) => [...new DOMParser().parseFromString(html, "text/html").body.childNodes].map(harmless);

function harmless(node) {
  const tag = node.localName;
  if (!MARKDOWN.has(tag)) return node.textContent;
  const copy = make(tag, { class: node.className.match(/^ab-md-\w+$/)?.[0] }, ...[...node.childNodes].map(harmless));
  const href = node.getAttribute("href");
  if (tag === "a" && /^(https?:|mailto:)/i.test(href)) Object.assign(copy, { href, title: href, target: "_blank", rel: "noopener noreferrer" });
  if (tag === "ol") copy.start = node.start;
  if (tag === "div") copy.tabIndex = 0; // around a table, which may be too wide
  return tag === "pre" ? make("div", { class: "ab-code" }, copyButton("the code", () => copy.textContent), copy) : copy;
}

// A model request precedes the message in the same record.
const order = (entry) => entry.seq - (entry.kind === "model" ? 0.5 : 0);

export class Transcript {
  constructor(askEarlier, askPanel, send) {
    this.send = send;
    this.askPanel = askPanel;
    this.entries = new Map(); // id -> { entry, node }
    this.drafts = new Map(); // id -> { node, text, html }
    this.opened = new Map(); // id -> whether the reader opened or closed that call
    this.panels = new Map(); // id -> panel, which outlives the updates of its entry
    this.words = { states: {}, terms: {}, kinds: {} };
    this.more = make("button", { type: "button", class: "ab-earlier", hidden: true, onclick: () => askEarlier(this.oldest()) });
    this.list = make("div", { class: "ab-entries", role: "log" });
    this.live = make("div", { class: "ab-drafts" });
    const attributes = { class: "ab-log", tabindex: 0, role: "group", "aria-label": "conversation" };
    this.root = make("div", attributes, this.more, this.list, this.live);
  }

  open(entries, hidden, drafts, words) {
    this.words = words;
    this.entries.clear();
    this.panels.clear();
    this.drafts.clear();
    this.list.replaceChildren();
    this.live.replaceChildren();
    entries.forEach((entry) => this.put(entry));
    drafts.forEach((draft) => this.draft(draft, 0));
    this.hide(hidden);
    this.root.scrollTop = this.root.scrollHeight;
  }

  oldest() {
    return this.list.firstChild?.dataset.entry ?? "";
  }

  hide(hidden) {
    this.more.hidden = hidden === 0;
    this.more.textContent = `Show ${plural(hidden, "earlier message")}`;
  }

  earlier(entries, hidden) {
    const before = this.root.scrollHeight;
    entries.forEach((entry) => this.put(entry));
    this.hide(hidden);
    this.root.scrollTop += this.root.scrollHeight - before;
  }

  // Apply a change, and stay scrolled to the end if the user was there.
  follow(change) {
    const { scrollHeight, scrollTop, clientHeight } = this.root;
    const follows = scrollHeight - scrollTop - clientHeight < STUCK;
    change();
    if (follows) this.root.scrollTop = this.root.scrollHeight;
  }

  put(entry) {
    const held = this.entries.get(entry.id);
    const node = this.node(entry);
    node.dataset.entry = entry.id;
    node.hidden = Boolean(entry.asked);
    const focused = held?.node.contains(document.activeElement);
    if (held) held.node.replaceWith(node);
    else {
      let after = this.list.lastChild;
      while (after && order(this.entries.get(after.dataset.entry).entry) > order(entry)) after = after.previousSibling;
      if (after) after.after(node);
      else this.list.prepend(node);
    }
    this.entries.set(entry.id, { entry, node });
    if (entry.kind === "model" && !held) this.panels.forEach((panel) => panel.unread && panel.open(panel.entry, true));
    if (focused) node.querySelector("summary")?.focus();
  }

  node(entry) {
    if (entry.kind === "call" || entry.kind === "model") return this.call(entry);
    const kind = `ab-entry ab-${entry.kind}${entry.past ? " ab-past" : ""}`;
    if (entry.kind === "note") return make("div", { class: `${kind} ab-is-${entry.state}` }, this.sign(entry), entry.text);
    const text = entry.html ? make("div", { class: "ab-md" }, ...formatted(entry.html)) : make("div", { class: "ab-text" }, entry.text);
    const { button, form } = entry.forks ? new Forker(entry.id, this.send) : {};
    return make("div", { class: kind }, this.by(entry.by ?? entry.who, entry.by), text, ...(entry.attachments ? inert(entry.attachments) : []), button, form);
  }

  // The layout shows the speaker, so the label is visible only if it adds something. Screen readers always get it.
  by(who, seen) {
    return make("div", { class: seen ? "ab-by" : "ab-spoken" }, bdi(who), ":");
  }

  call(entry) {
    const meaning = this.words.states[entry.state]?.meaning;
    const how = make("span", { class: `ab-how ab-is-${entry.state}`, title: meaning }, entry.how);
    const error = entry.error && make("span", { class: "ab-raised" }, entry.error);
    const line = make("summary", {}, make("bdi", { class: "ab-called" }, entry.call), " ", how, error);
    const details = make("details", { class: `ab-entry ab-opens ab-${entry.kind}${entry.past ? " ab-past" : ""}` }, line);
    const fill = () => {
      if (!details.open) return;
      if (!this.panels.has(entry.id)) {
        const actions = (entry.kind === "model" ? [Sampler, Forker] : [Forker]).map((Action) => new Action(entry.id, this.send));
        this.panels.set(entry.id, new Panel((done) => this.askPanel(entry.id, done), actions));
      }
      const panel = this.panels.get(entry.id);
      if (panel.root.parentNode !== details) details.append(panel.root);
      panel.open(entry);
    };
    details.open = this.opened.get(entry.id) ?? Boolean(entry.opens);
    details.addEventListener("toggle", () => {
      if (!details.isConnected) return; // a newer node has the panel
      this.opened.set(entry.id, details.open);
      fill();
    });
    fill();
    return details;
  }

  sign(entry) {
    const sign = this.words.states[entry.state]?.sign;
    return sign ? `${sign} ` : "";
  }

  // A draft is streamed text. The recorded entry replaces it.

  draft(draft, at) {
    let held = this.drafts.get(draft.id);
    if (held?.where !== draft.where) {
      held?.node.remove();
      const text = make("div", { class: "ab-md" });
      const node = make("div", { class: "ab-entry ab-agent ab-draft" }, this.by(this.agent ?? "agent"), text);
      held = { node, text, html: "", where: draft.where };
      this.drafts.set(draft.id, held);
      this.live.append(node);
    }
    // Keep the text before `at`, and mark a missing chunk with an ellipsis.
    held.html = `${held.html.slice(0, at)}${at > held.html.length ? "…" : ""}${draft.text}`;
    held.text.replaceChildren(...formatted(held.html));
    const end = [...held.text.querySelectorAll("p, li, td, pre")].at(-1) ?? held.text;
    end.append(make("span", { class: "ab-caret", "aria-hidden": "true" }, "▍"));
  }

  keepDrafts(ids) {
    for (const [id, held] of this.drafts) {
      if (ids.includes(id)) continue;
      held.node.remove();
      this.drafts.delete(id);
    }
  }
}
