// The footer of a card: its totals and one menu. The menu opens inside the footer, so a short card cannot clip it.

import { make } from "./dom.js";

const DOWNLOAD_TIME = 60_000; // milliseconds for which the browser can read an exported page

const BEFORE_SENDING =
  "Read it before you send it. Secrets are redacted, but instructions, messages, results, tracebacks and host names are not.";

export class Footer {
  // `items` precede "Export…" in the menu. Only a notebook's model has `may`, and only a kernel renders pages.
  /** @param {ab.Model<ab.Message>} model @param {ab.Send} send @param {HTMLElement[]} items */
  constructor(model, send, items = []) {
    this.send = send;
    this.totals = make("span", { class: "ab-totals" });
    this.controls = make("span", { class: "ab-controls" });
    this.notice = make("div", { role: "status" });
    this.export = make("button", { type: "button", class: "ab-export", onclick: () => this.download() }, "Export…");
    this.items = model.get?.("may")?.includes("run") ? [...items, this.export] : items;
    this.menu = make("div", { class: "ab-menu", role: "group", "aria-label": "Menu" });
    this.button = make("button", { type: "button", onclick: () => this.show(Boolean(this.menu.hidden)) }, "Menu");
    this.root = make("div", { class: "ab-bar ab-foot" }, this.totals, this.controls, this.button);
    this.root.append(this.menu, this.notice);
    this.root.addEventListener("keydown", (event) => {
      if (event.key !== "Escape") return;
      this.show(false);
      this.button.focus();
    });
    this.offer();
  }

  // Show what the visible tab adds: `controls` in the footer's row, and `items` at the start of the menu.
  /** @param {HTMLElement[]} controls @param {HTMLElement[]} items */
  offer(controls = [], items = []) {
    this.controls.replaceChildren(...controls);
    this.menu.replaceChildren(...items, ...this.items);
    this.button.hidden = this.menu.childElementCount === 0;
    this.show(false);
  }

  /** @param {boolean} isOpen */
  show(isOpen) {
    this.button.setAttribute("aria-expanded", String(isOpen));
    this.menu.hidden = !isOpen;
    this.notice.textContent = "";
    if (isOpen) this.menu.scrollIntoView?.({ block: "nearest" });
  }

  /** @param {string} text */
  say(text) {
    this.notice.className = "";
    this.notice.textContent = text;
  }

  // Every view of the card gets the progress, but only one has asked for the file.
  /** @param {string} text */
  showProgress(text) {
    if (this.export.ariaDisabled === "true") this.notice.textContent = `⋯ ${text}`;
  }

  download() {
    if (this.export.ariaDisabled === "true") return;
    this.export.ariaDisabled = "true"; // `disabled` would take the keyboard's focus away
    this.say("⋯ Exporting. A running cell may delay it.");
    this.send({ type: "export" }, (error, reply) => {
      this.export.ariaDisabled = "false";
      this.notice.className = error ? "ab-bad" : "";
      this.notice.textContent = error ? `✗ ${error}` : `Your browser downloads ${reply.name}. ${BEFORE_SENDING}`;
      if (error) return;
      const href = URL.createObjectURL(new Blob([reply.text], { type: "application/octet-stream" }));
      make("a", { href, download: reply.name }).click();
      window.setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_TIME);
    });
  }
}
