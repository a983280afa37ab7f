// The script of an exported HTML file. It answers the card from the replies that `agentbook/views/card_file.py` stores.

import { ReadOnlyCard } from "./read_only_card.js";

// Stands in for a widget's model and its kernel.
class StoredReplies {
  /** @param {{ pieces: string[], replies: Record<string, number[]> }} stored */
  constructor({ pieces, replies }) {
    this.pieces = pieces;
    this.replies = new Map(Object.entries(replies));
    this.listeners = new Set();
  }

  get() {
    return undefined;
  }

  on(_, listener) {
    this.listeners.add(listener);
  }

  off(_, listener) {
    this.listeners.delete(listener);
  }

  /** @param {ab.Request} request */
  send(request) {
    const reply = { ...this.read(replyKey(request)), id: request.id, part: request.part };
    queueMicrotask(() => this.listeners.forEach((listener) => listener(reply)));
  }

  /** @param {string} key */
  read(key) {
    const steps = this.replies.get(key);
    if (!steps) return { type: "error", message: "This is not in the exported file." };
    let index = 0;
    return JSON.parse(steps.map((step) => this.pieces[(index += step)]).join(""));
  }
}

/** @param {ab.Request} request */
function replyKey({ part, type, record, page, position, before }) {
  if (part === "timeline") return `table ${record ?? "now"} ${page ?? "default"}`;
  if (type === "panel") return `panel ${position}`;
  if (type === "earlier") return `earlier ${before}`;
  return part ?? "chat";
}

/** @param {string} packed */
function unpack(packed) {
  const bytes = Uint8Array.from(atob(packed), (letter) => letter.charCodeAt(0));
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"))).json();
}

// An address may end with a tab, as in #graph, or with a stop of the slider, as in #timeline-8.
/** @param {ReadOnlyCard} card */
function followAddress(card) {
  const [, tab, record] = /^#(chat|timeline|graph)(?:-(\d+))?$/.exec(window.location.hash) ?? [];
  if (tab) card.tabs.select(tab);
  // The timeline knows its length after its first reply.
  if (tab === "timeline" && record) queueMicrotask(() => card.slider.stopAt(Number(record)));
}

// Let a page that embeds the file fit its frame to the card.
function reportHeight() {
  document.body.classList.add("framed");
  const report = () =>
    window.parent.postMessage({ agentbookHeight: document.body.getBoundingClientRect().height }, "*");
  new ResizeObserver(report).observe(document.body);
}

async function showFile() {
  const main = document.querySelector("main");
  const model = new StoredReplies(await unpack(document.getElementById("replies").textContent));
  if (window.parent !== window) reportHeight();
  // The timeline measures itself, which is impossible in a frame that is still folded away.
  if (!window.innerWidth) await new Promise((resolve) => window.addEventListener("resize", resolve, { once: true }));
  main.replaceChildren();
  const card = new ReadOnlyCard(model, main);
  queueMicrotask(() => followAddress(card));
  window.addEventListener("hashchange", () => followAddress(card));
}

showFile();
