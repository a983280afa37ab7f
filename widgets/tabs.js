// A row of tabs. It is one stop for the Tab key, and the arrow keys move within it.

import { make } from "./dom.js";

export class Tabs {
  // `onSelect(name, label)` shows the content of a tab. `chosen` is the tab that the user last selected.
  /** @param {string} label @param {(name: string, label: string) => void} onSelect */
  constructor(label, onSelect) {
    this.onSelect = onSelect;
    this.root = make("div", { class: "ab-tabs", role: "tablist", "aria-label": label });
    this.root.addEventListener("keydown", (event) => this.move(event));
  }

  // `tabs` has the name and the label of each tab.
  /** @param {string[][]} tabs */
  show(tabs) {
    const buttons = tabs.map(([name, label]) => {
      const onclick = () => {
        this.chosen = name;
        this.select(name);
      };
      return make("button", { type: "button", role: "tab", name, onclick }, label);
    });
    this.root.replaceChildren(...buttons);
  }

  buttons() {
    return /** @type {HTMLButtonElement[]} */ ([...this.root.children]);
  }

  // Select a tab, or the first if none has that name, and return its button.
  /** @param {string | undefined} name */
  select(name) {
    const buttons = this.buttons();
    const selected = buttons.find((button) => button.name === name) ?? buttons[0];
    for (const button of buttons) {
      button.tabIndex = button === selected ? 0 : -1;
      button.setAttribute("aria-selected", button === selected);
    }
    this.onSelect(selected.name, selected.textContent);
    return selected;
  }

  /** @param {KeyboardEvent} event */
  move(event) {
    const buttons = this.buttons();
    const at = buttons.findIndex((button) => button === event.target);
    const next = { ArrowLeft: at - 1, ArrowRight: (at + 1) % buttons.length, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    buttons.at(next).focus();
    buttons.at(next).click();
  }
}
