// The panel that opens on a call in the chat. `agentbook/views/call_panel.py` renders its tabs.

import { make, viewName } from "./dom.js";

const PANEL_TAGS = new Set("details div img pre summary table tbody td th thead tr".split(" "));
const RASTER = /^data:image\/(png|jpeg|gif|webp);base64,[A-Za-z0-9+/=]*$/;

// The kernel has already escaped all text. As a second defence, copy only allowed elements and embedded raster images.
export const inert = (html) => [...new DOMParser().parseFromString(html, "text/html").body.childNodes].map(inertNode);

function inertNode(node) {
  const tag = node.localName;
  if (!PANEL_TAGS.has(tag) || (tag === "img" && !RASTER.test(node.getAttribute("src")))) return node.textContent;
  const attributes = { class: node.className.match(/^ab-[a-z]+$/)?.[0], tabindex: node.hasAttribute("tabindex") && 0 };
  if (tag === "img") Object.assign(attributes, { src: node.getAttribute("src"), alt: node.alt });
  return make(tag, attributes, ...[...node.childNodes].map(inertNode));
}

export class Panel {
  // `load(done)` requests the tabs. Each of the `actions`, such as "Edit and fork", has a button and a form.
  constructor(load, actions) {
    this.load = load;
    this.name = viewName();
    this.tabs = make("div", { class: "ab-tabs", role: "tablist", "aria-label": "Details of the call" });
    this.actions = make("div", { class: "ab-actions" }, ...actions.map(({ button }) => button));
    this.body = make("div", { class: "ab-pane", role: "tabpanel", id: this.name });
    this.root = make("div", { class: "ab-panel" }, make("div", { class: "ab-tabbar" }, this.tabs, this.actions), ...actions.map(({ form }) => form), this.body);
    this.tabs.addEventListener("keydown", (event) => this.move(event));
  }

  // Show the text that came with the entry until the tabs arrive: a request waits while the kernel runs a cell.
  open(entry, again = false) {
    if (this.entry === entry && !again) return;
    if (!this.loaded) {
      const known = [["result", "Result", entry.result], ["arguments", "Arguments", entry.arguments]].filter(([, , text]) => text !== undefined);
      const loading = ["loading", "Loading…", () => [make("div", { class: "ab-label" }, "If a cell is running, this loads when the cell finishes.")]];
      this.show([...known.map(([name, label, text]) => [name, label, () => [make("pre", { tabindex: 0 }, text)]]), loading]);
    }
    this.entry = entry;
    this.load((error, reply) => {
      if (this.entry !== entry) return;
      this.loaded = !error;
      this.unread = reply?.tabs.some(([name]) => name === "unread");
      if (error) this.entry = undefined; // opening the call again retries
      if (error) this.body.append(make("div", { class: "ab-wrong", role: "alert" }, `✗ ${error}`));
      else this.show(reply.tabs.map(([name, label, html]) => [name, label, () => inert(html)]));
    });
  }

  show(tabs) {
    const focused = this.tabs.contains(document.activeElement);
    const buttons = tabs.map(([name, label, content]) => {
      const button = make("button", { type: "button", role: "tab", id: `${this.name}-${name}`, "aria-controls": this.name }, label);
      button.select = () => {
        for (const each of buttons) Object.assign(each, { tabIndex: each === button ? 0 : -1 }).setAttribute("aria-selected", each === button);
        this.body.setAttribute("aria-labelledby", button.id);
        this.body.replaceChildren(...content());
      };
      button.addEventListener("click", () => {
        this.chosen = name;
        button.select();
      });
      return button;
    });
    this.tabs.replaceChildren(...buttons);
    const selected = buttons[tabs.findIndex(([name]) => name === this.chosen || (name === "read" && this.chosen === "unread"))] ?? buttons[0];
    selected.select();
    if (focused) selected.focus();
  }

  move(event) {
    const buttons = [...this.tabs.children];
    const at = buttons.indexOf(event.target);
    const next = { ArrowLeft: at - 1, ArrowRight: (at + 1) % buttons.length, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    buttons.at(next).focus();
    buttons.at(next).click();
  }
}
