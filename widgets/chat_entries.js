// The transcript of the chat: one node for each entry, which `agentbook/views/chat/display.py` renders.

import { Forker } from "./chat_forms.js";
import { Panel } from "./chat_panel.js";
import { inert, make, plural, targetOf } from "./dom.js";

const STUCK = 24; // within this many pixels of the end, the transcript scrolls automatically
const REPLAY_STEP = 350; // milliseconds
const REPLAY_ROWS = 6; // later rows light up together

const isReplayed = (node) => node.querySelector(".ab-how.ab-replayed") !== null;

// A replay takes milliseconds, so the rows of its turn light up one after another for the eye to follow.
// A row that is drawn again continues its animation.
function highlightReplay(held, old) {
  held.replayedAt = isReplayed(old.node) ? old.replayedAt : Date.now();
  if (!held.replayedAt) return;
  const { entry, node, replayedAt } = held;
  const row = Number(String(entry.position).split(".")[1]) || 0;
  const start = replayedAt + Math.min(row, REPLAY_ROWS) * REPLAY_STEP;
  node.style.setProperty("--ab-replay-delay", `${start - Date.now()}ms`);
  node.classList.add("ab-replaying");
  node.addEventListener("animationend", () => node.classList.remove("ab-replaying"));
}

/** @param {string} what @param {() => string} text */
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

// Build the nodes of a message, with a button on each code block.
/** @param {string} html */
function formatted(html) {
  const holder = make("div", {}, ...inert(html));
  for (const code of holder.querySelectorAll(".ab-md pre")) {
    const block = make("div", { class: "ab-code" }, copyButton("the code", () => code.textContent));
    code.replaceWith(block);
    block.append(code);
  }
  return /** @type {HTMLElement} */ (holder.firstChild);
}

export class Transcript {
  // `pending` has the elements that follow the newest message.
  /** @param {ab.Send} send @param {...HTMLElement} pending */
  constructor(send, ...pending) {
    this.send = send;
    this.entries = new Map(); // id -> { entry, node, panel }
    this.drafts = new Map(); // id -> { node, html }
    this.more = make("button", { type: "button", class: "ab-earlier", hidden: true, onclick: () => this.earlier() });
    this.list = make("div", { class: "ab-entries", role: "log" });
    this.live = make("div", { class: "ab-drafts" });
    const content = make("div", { class: "ab-talk" }, this.more, this.list, this.live, ...pending);
    this.root = make("div", { class: "ab-log", tabindex: 0, role: "group", "aria-label": "conversation" }, content);
    this.follows = true;
    this.top = 0;
    this.end = 0;
    this.isHandled = false; // whether the user has touched the transcript since it was last at its end
    this.root.addEventListener("scroll", () => this.scrolled());
    for (const type of ["wheel", "touchmove", "pointerdown", "keydown"]) {
      this.root.addEventListener(type, () => (this.isHandled = true), { passive: true });
    }
    // A row that the user opens must stay in sight.
    this.list.addEventListener("click", (event) => {
      if (targetOf(event).closest("summary, button")) this.follows = false;
    });
    // Observe sizes and not messages, because a picture gets its height later.
    this.sizes = new window.ResizeObserver(() => this.resized());
    this.sizes.observe(content);
    this.sizes.observe(this.root);
  }

  close() {
    this.sizes.disconnect();
  }

  isAtEnd() {
    const { scrollHeight, scrollTop, clientHeight } = this.root;
    return scrollHeight - scrollTop - clientHeight < STUCK;
  }

  scrolled() {
    const { scrollTop, scrollHeight, clientHeight } = this.root;
    if (clientHeight === 0) return;
    // The browser also scrolls up, when a row disappears. By the time of this event, others may have been added.
    const isByUser = this.isHandled || scrollHeight - clientHeight === this.end;
    if (this.isAtEnd()) this.follows = true;
    else if (scrollTop < this.top && isByUser) this.follows = false;
    this.top = scrollTop;
  }

  resized() {
    if (this.follows) this.toEnd();
    else if (this.root.clientHeight > 0) this.follows = this.isAtEnd() && !this.list.querySelector("[open]");
  }

  toEnd() {
    this.follows = true;
    this.root.scrollTop = this.root.scrollHeight;
    this.top = this.root.scrollTop;
    this.end = this.root.scrollHeight - this.root.clientHeight;
    this.isHandled = false;
  }

  // Entries that are already shown keep their nodes, so that a reconnection closes no panel.
  /** @param {ab.Entry[]} entries @param {number} hidden @param {ab.Draft[]} drafts */
  open(entries, hidden, drafts) {
    const ids = new Set(entries.map(({ id }) => id));
    keepOnly(this.entries, ids);
    entries.forEach((entry) => this.put(entry));
    this.keepDrafts([]);
    drafts.forEach((draft) => this.draft(draft, 0));
    this.hide(hidden);
  }

  hide(hidden) {
    this.more.hidden = hidden === 0;
    this.more.textContent = `Show ${plural(hidden, "earlier message")}`;
  }

  oldest() {
    return /** @type {HTMLElement | null} */ (this.list.firstChild);
  }

  earlier() {
    const oldest = this.oldest();
    this.send({ type: "earlier", before: oldest.dataset.entry }, (error, reply) => {
      if (error || oldest.dataset.entry !== this.oldest()?.dataset.entry) return;
      const height = this.root.scrollHeight;
      this.list.prepend(...reply.entries.map((entry) => this.node(entry)));
      this.hide(reply.hidden);
      this.root.scrollTop += this.root.scrollHeight - height;
    });
  }

  seqOf(node) {
    return this.entries.get(node.dataset.entry).entry.seq;
  }

  /** @param {ab.Entry} entry */
  update(entry) {
    const isNew = !this.entries.has(entry.id);
    if (isNew && !this.more.hidden && entry.seq <= this.seqOf(this.oldest())) return;
    this.put(entry);
    if (isNew && entry.kind === "model") this.entries.forEach(({ panel }) => panel?.unread && panel.load());
  }

  /** @param {ab.Entry} entry */
  put(entry) {
    const old = this.entries.get(entry.id);
    const stays = old?.entry.seq === entry.seq;
    if (stays && old.entry.html === entry.html) return;
    const focused = old?.node.contains(document.activeElement);
    const node = this.node(entry, old);
    if (old && isReplayed(node)) highlightReplay(this.entries.get(entry.id), old);
    if (stays) {
      old.node.replaceWith(node);
    } else {
      old?.node.remove();
      let previous = this.list.lastChild;
      while (previous && this.seqOf(previous) > entry.seq) previous = previous.previousSibling;
      if (previous) previous.after(node);
      else this.list.prepend(node);
    }
    if (focused) node.querySelector("summary")?.focus();
  }

  node(entry, old) {
    const node = formatted(entry.html) ?? make("div", { hidden: true });
    node.dataset.entry = entry.id;
    const held = { entry, node, panel: old?.panel };
    this.entries.set(entry.id, held);
    /** @type {HTMLDetailsElement | null} */
    const row = node.querySelector(".ab-opens");
    if (row) {
      row.addEventListener("toggle", () => this.fill(row, held));
      row.open = Boolean(old?.node.querySelector(".ab-opens")?.open);
    } else if (entry.kind === "person" && entry.position !== null) {
      const { button, form } = new Forker(entry.position, this.send);
      node.append(button, form);
    }
    return node;
  }

  fill(row, held) {
    if (!row.open || !row.isConnected) return;
    const [, ...preview] = row.children;
    preview.forEach((node) => node.remove());
    held.panel ??= new Panel(held.entry, this.send, preview);
    row.append(held.panel.root);
    held.panel.load();
  }

  // Show streamed text, until the recorded entry replaces it.
  /** @param {ab.Draft} draft @param {number} at */
  draft({ id, text }, at) {
    if (!this.drafts.has(id)) this.drafts.set(id, { node: this.live.appendChild(make("div")), html: "" });
    const held = this.drafts.get(id);
    const gap = at > held.html.length ? "…" : "";
    held.html = held.html.slice(0, at) + gap + text;
    held.node.replaceChildren(formatted(held.html));
    const end = [...held.node.querySelectorAll(".ab-md, p, li, td, pre")].at(-1);
    end?.append(make("span", { class: "ab-caret", "aria-hidden": "true" }, "▍"));
  }

  /** @param {string[]} ids */
  keepDrafts(ids) {
    keepOnly(this.drafts, new Set(ids));
  }
}

function keepOnly(shown, ids) {
  for (const [id, { node }] of shown) {
    if (ids.has(id)) continue;
    node.remove();
    shown.delete(id);
  }
}
