// The transcript of the chat: one node for each entry, which `agentbook/views/chat/display.py` renders.

import { Forker } from "./chat_forms.js";
import { Panel } from "./chat_panel.js";
import { copyable, counting, focusedIn, make, plural, targetOf } from "./dom.js";

const STUCK = 24; // within this many pixels of the end, the transcript scrolls automatically
const MARGIN = 6; // pixels above an entry
const READABLE = 0.6; // the share of the window that surely shows the page, and not toolbars
const GROWN = 100; // milliseconds in which a finished card gets its height
const REPLAY_STEP = 350; // milliseconds
const REPLAY_ROWS = 6; // later rows light up together

// These leave out the rows that are nested in an entry.
/** @param {Element} node @returns {HTMLDetailsElement | null} */
const ownDetails = (node) => node.querySelector(":scope > details");
const isReplayed = (node) => node.querySelector(":scope > .ab-opens > summary .ab-how.ab-replayed") !== null;
const inside = (node) => node.querySelector(":scope > .ab-inside, :scope > .ab-counted > .ab-inside");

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

/** @param {string} html */
const formatted = (html) => /** @type {HTMLElement} */ (copyable(html)[0]);

export class Transcript {
  // `pending` has the elements that follow the newest message.
  /** @param {ab.Send} send @param {...HTMLElement} pending */
  constructor(send, ...pending) {
    this.send = send;
    this.entries = new Map(); // id -> { entry, node, panel, forker }
    this.drafts = new Map(); // id -> { node, html, below }
    this.more = make("button", { type: "button", class: "ab-earlier", hidden: true, onclick: () => this.earlier() });
    this.list = make("div", { class: "ab-entries", role: "log" });
    this.live = make("div", { class: "ab-drafts" });
    const content = make("div", { class: "ab-talk" }, this.more, this.list, this.live, ...pending);
    this.root = make("div", { class: "ab-log", tabindex: 0, role: "group", "aria-label": "conversation" }, content);
    this.follows = true;
    this.top = 0;
    this.end = 0;
    this.opener = undefined; // the id of the entry that opened the newest exchange when it was last measured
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
    this.isChanging = false; // whether rows have changed since the last frame
    this.rows = new window.MutationObserver(() => this.changed());
    this.rows.observe(content, { childList: true, subtree: true });
  }

  close() {
    this.sizes.disconnect();
    this.rows.disconnect();
  }

  isAtEnd() {
    const { scrollHeight, scrollTop, clientHeight } = this.root;
    return scrollHeight - scrollTop - clientHeight < STUCK;
  }

  scrolled() {
    const { scrollTop, scrollHeight, clientHeight } = this.root;
    if (clientHeight === 0) return;
    // The browser also scrolls up, when a row disappears. By the time of this event, others may have been added.
    const isByUser = this.isHandled || (!this.isChanging && scrollHeight - clientHeight === this.end);
    if (this.isAtEnd()) this.follows = true;
    else if (scrollTop < this.top && isByUser) this.follows = false;
    this.top = scrollTop;
  }

  // A row may be replaced by one of the same height, so that the browser has scrolled but no size has changed.
  changed() {
    if (this.isChanging) return;
    this.isChanging = true;
    window.requestAnimationFrame(() => {
      this.isChanging = false;
      if (this.follows && !this.isHandled) this.toEnd();
    });
  }

  resized() {
    // Resizing an observed element in the observer's callback is reported as an error.
    window.requestAnimationFrame(() => this.measureNewest());
    if (this.follows) this.toEnd();
    else if (this.root.clientHeight > 0) this.follows = this.isAtEnd() && !this.list.querySelector("[open]");
  }

  // A finished card grows until its newest exchange fits (card.css). Only earlier exchanges need scrolling.
  measureNewest() {
    /** @type {HTMLElement | null} */
    const card = this.root.closest(".ab-live-card");
    if (!card || this.root.clientHeight === 0) return;
    const opening = [...this.list.querySelectorAll(":scope > [data-opens]:not(:first-child)")].at(-1);
    const content = this.list.parentElement.getBoundingClientRect();
    const top = opening ? opening.getBoundingClientRect().top - MARGIN : content.top;
    const around = card.offsetHeight - this.root.offsetHeight;
    const before = card.offsetHeight;
    card.style.setProperty("--ab-newest", `${Math.ceil(content.bottom - top) + around + 1}px`);
    // A short exchange after a long one shrinks the card, which may then lie above the window.
    const opener = opening?.getAttribute("data-entry");
    const isReplaced = opener !== this.opener && card.offsetHeight < before;
    if (isReplaced && card.matches(":focus-within")) card.scrollIntoView({ block: "nearest" });
    this.opener = opener;
  }

  // Call this before the card grows. If the user was watching the end of the conversation, the page then follows it.
  keepAnswerInSight() {
    const { bottom, height } = this.root.getBoundingClientRect();
    if (!this.follows || height === 0 || bottom < 0 || bottom > window.innerHeight) return;
    window.setTimeout(() => {
      const answer = [...this.list.querySelectorAll(":scope > .ab-agent")].at(-1);
      if (!answer) return;
      const { top } = answer.getBoundingClientRect();
      const end = this.root.parentElement.lastElementChild;
      const fits = end.getBoundingClientRect().bottom - top < window.innerHeight * READABLE;
      if (fits) end.scrollIntoView({ block: "nearest" });
      else if (top > window.innerHeight * READABLE) answer.scrollIntoView({ block: "start" });
    }, GROWN);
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

  // A page may start within a sub-agent, whose row it then also has.
  oldest() {
    const orphans = [...this.list.querySelectorAll("[data-entry]")].filter((node) => {
      const { after } = this.entries.get(/** @type {HTMLElement} */ (node).dataset.entry).entry;
      return after && !this.entries.has(after);
    });
    return /** @type {HTMLElement | undefined} */ (orphans.at(-1))?.dataset.entry;
  }

  earlier() {
    const before = this.oldest();
    this.send({ type: "earlier", before }, (error, reply) => {
      if (error || before !== this.oldest()) return;
      const height = this.root.scrollHeight;
      reply.entries.forEach((entry) => this.put(entry));
      this.hide(reply.hidden);
      this.root.scrollTop += this.root.scrollHeight - height;
    });
  }

  /** @param {ab.Entry} entry */
  update(entry) {
    const isNew = !this.entries.has(entry.id);
    if (isNew && !this.more.hidden && !this.entries.has(entry.after ?? entry.parent)) return; // it is on an earlier page
    this.put(entry);
    if (isNew && entry.kind === "model") this.entries.forEach(({ panel }) => panel?.unread && panel.load());
  }

  /** @param {ab.Entry} entry */
  put(entry) {
    const old = this.entries.get(entry.id);
    const focused = old && focusedIn(old.node);
    if (old?.entry.html === entry.html) old.entry = entry;
    else this.render(entry, old);
    const { node } = this.entries.get(entry.id);
    this.place(node, entry);
    this.drafts.forEach((draft) => draft.below === entry.position && this.placeDraft(draft));
    // What the user is reading must not disappear into a counted line.
    if (focused || ownDetails(node)?.open) node.parentElement?.closest(".ab-counted")?.setAttribute("open", "");
    if (focused && !focusedIn(node)) {
      (focused.isConnected ? focused : node.querySelector("summary"))?.focus({ preventScroll: true });
    }
  }

  /** @param {HTMLElement} node @param {ab.Entry} entry */
  place(node, { parent, after }) {
    const above = this.entries.get(parent)?.node;
    const siblings = (above && inside(above)) ?? this.list;
    const previous = this.entries.get(after)?.node;
    if (previous?.parentNode === siblings) {
      if (previous.nextSibling !== node) previous.after(node);
    } else if (siblings.firstChild !== node) {
      siblings.prepend(node);
    }
  }

  /** @param {ab.Entry} entry */
  render(entry, old) {
    const node = formatted(entry.html) ?? make("div");
    node.dataset.entry = entry.id;
    node.toggleAttribute("data-opens", Boolean(entry.opens));
    const held = { entry, node, panel: old?.panel, forker: old?.forker };
    this.entries.set(entry.id, held);
    const row = ownDetails(node);
    if (row) {
      if (entry.kind !== "stretch") row.addEventListener("toggle", () => this.fill(row, held));
      row.open = Boolean(old && ownDetails(old.node)?.open);
    } else if (entry.kind === "person" && entry.position !== null && entry.html) {
      held.forker ??= new Forker(entry.position, this.send);
      node.append(held.forker.button, held.forker.form);
    }
    if (!old) return;
    if (isReplayed(node)) highlightReplay(held, old);
    inside(node)?.append(...(inside(old.node)?.children ?? []));
    old.node.replaceWith(node);
    // The event `toggle` comes too late for a field of the panel to keep the focus.
    if (row?.open && held.panel) row.append(held.panel.root);
  }

  // The panel replaces all that the row has but its lead: the code that the call was given, or a model's reasoning.
  fill(row, held) {
    if (!row.open || !row.isConnected || held.entry.position === null) return;
    const preview = [...row.querySelectorAll(":scope > :not(summary, .ab-lead, .ab-panel)")];
    preview.forEach((node) => node.remove());
    held.panel ??= new Panel(held.entry.position, this.send, preview);
    if (held.panel.root.parentNode !== row) row.append(held.panel.root);
    held.panel.load();
  }

  // Show what a call streams, until its recorded entry replaces it.
  /** @param {ab.Draft} draft @param {number} at */
  draft({ id, text, since, below }, at) {
    if (!this.drafts.has(id)) this.drafts.set(id, { node: make("div", { class: "ab-in-flight" }), html: "" });
    const held = this.drafts.get(id);
    const gap = at > held.html.length ? "…" : "";
    held.html = held.html.slice(0, at) + gap + text;
    held.below = below;
    const { node } = held;
    const old = node.querySelector("details");
    const hadFocus = old?.contains(document.activeElement);
    node.replaceChildren(formatted(held.html));
    const row = node.querySelector("details");
    // The reader's choice holds until the reasoning folds.
    if (row && old?.className === row.className) row.open = old.open;
    if (hadFocus) row?.querySelector("summary").focus({ preventScroll: true });
    if (since) node.querySelector(".ab-how")?.append(counting(since));
    const end = [...node.querySelectorAll(".ab-growing, .ab-growing :is(p, li, td, pre, .ab-words)")].at(-1);
    end?.append(make("span", { class: "ab-caret", "aria-hidden": "true" }, "▍"));
    this.placeDraft(held);
  }

  // A call's prints, and the requests of a sub-agent, stand at the end of that call's entry.
  placeDraft({ node, below }) {
    const isAbove = ({ entry }) => entry.kind === "call" && entry.position === below;
    const parent = (below && [...this.entries.values()].findLast(isAbove)?.node) || this.live;
    if (node.parentNode !== parent) parent.append(node);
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
