// What the tests of all widgets share: a page of its own for each test, and what stands for the kernel.

import { readFileSync } from "node:fs";
import { JSDOM } from "jsdom";

const GLOBALS = ["window", "document", "requestAnimationFrame", "cancelAnimationFrame", "DOMParser"];

export function newPage() {
  const dom = new JSDOM("<!doctype html><body></body>", { pretendToBeVisual: true });
  // jsdom has no layout.
  dom.window.ResizeObserver = class {
    observe() {}
    disconnect() {}
  };
  for (const name of GLOBALS) globalThis[name] = dom.window[name];
  return dom;
}

// Stands where anywidget's model stands: keeps what is sent, hands out what the kernel would send.
export class Model {
  sent = [];
  heard = new Set();
  removed = 0;
  widget_manager = {
    get_model: async (id) => ({ id }),
    create_view: async ({ id }) => {
      const el = document.createElement("div");
      el.textContent = `timeline of ${id}`;
      return { el, remove: () => (this.removed += 1) };
    },
  };
  others = new Map();
  on = (event, callback) => (event === "msg:custom" ? this.heard.add(callback) : this.others.set(event, callback));
  off = (event, callback) => this.heard.delete(callback);
  send = (message) => this.sent.push(message);
  tell = (message) => [...this.heard].forEach((callback) => callback(structuredClone(message)));
  last = (type, part) => this.sent.filter((message) => message.type === type && message.part === part).at(-1);
}

// Renders a widget, and answers its question with a snapshot if there is one.
export function show(widget, snapshot, model = new Model()) {
  const el = document.createElement("div");
  document.body.append(el);
  const close = widget.render({ model, el });
  if (snapshot) model.tell({ ...snapshot, id: model.last("snapshot").id });
  return { model, el, close };
}

export const read = (name) => JSON.parse(readFileSync(new URL(`./${name}.json`, import.meta.url), "utf8"));
export const drawn = () => new Promise((resolve) => requestAnimationFrame(() => resolve()));

export function press(el, key, more = {}) {
  const event = new window.KeyboardEvent("keydown", { key, bubbles: true, cancelable: true, ...more });
  el.dispatchEvent(event);
  return event;
}
