// The slider over a run's records. A card has one, which drives whichever of its Timeline and Graph tabs is shown.

import { make } from "./dom.js";

const PLAY_INTERVAL = 600; // milliseconds for each record that changes the picture
const FENCE_INTERVAL = 2400;

export class Slider {
  records = 0;
  /** @type {number | undefined} */
  record = undefined; // undefined is the present

  /** @param {(position: string) => void} forkAt */
  constructor(forkAt) {
    this.player = make("button", { type: "button", onclick: () => this.setPlaying(!this.isPlaying) });
    this.setPlaying(false);
    this.input = make("input", { type: "range", min: 1, max: 1, "aria-label": "Record" });
    this.input.title = "Go back to a record, and see the run as it was then";
    this.input.addEventListener("input", () => this.stopAt(this.input.valueAsNumber));
    this.caption = make("span", { class: "ab-quiet" }, "Loading…");
    const fork = () => {
      this.setPlaying(false);
      forkAt(this.position);
    };
    this.fork = make("button", { type: "button", hidden: true, onclick: fork }, "Fork from here");
    this.beside = make("div");
    this.root = make("div", { class: "ab-bar ab-slider" }, this.player, this.input, this.beside);
  }

  // Drive a tab from now on, and return the element that the tab places. `controls` are the tab's own.
  /** @param {{ moveTo(record?: number): void }} tab @param {HTMLElement[]} controls */
  attach(tab, ...controls) {
    this.tab = tab;
    this.beside.replaceChildren(this.caption, ...controls, this.fork);
    return this.root;
  }

  /** @param {number} records */
  extend(records) {
    this.records = Math.max(this.records, records);
    this.input.max = String(this.records + 1);
    this.input.value = String(this.record ?? this.input.max);
  }

  // Say what a tab has drawn.
  /** @param {object} tab @param {ab.Stop} stop */
  describe(tab, { record, caption, position }) {
    if (tab !== this.tab) return;
    this.caption.textContent = caption;
    this.input.setAttribute("aria-valuetext", record ? caption : "now");
    this.position = position;
    this.fork.hidden = !position;
  }

  /** @param {string} message */
  fail(message) {
    this.setPlaying(false);
    this.caption.textContent = message;
  }

  /** @param {number} records */
  step(records) {
    this.stopAt(this.input.valueAsNumber + records);
  }

  /** @param {number} record */
  stopAt(record) {
    this.setPlaying(false);
    this.moveTo(record);
  }

  /** @param {number} record */
  moveTo(record) {
    this.input.value = String(record);
    this.record = record > this.records ? undefined : Math.max(record, 1);
    if (this.record === undefined) this.setPlaying(false);
    this.tab.moveTo(this.record);
  }

  /** @param {boolean} isPlaying */
  setPlaying(isPlaying) {
    window.clearTimeout(this.timer);
    this.isPlaying = isPlaying;
    this.played = undefined;
    this.player.textContent = isPlaying ? "❚❚" : "▶";
    this.player.setAttribute("aria-label", isPlaying ? "Pause" : "Play");
    if (isPlaying) this.moveTo((this.record ?? 0) + 1);
  }

  // A tab calls this once it shows the wanted record, so that a slow kernel slows the replay and hides no change.
  // `content` is what the tab shows there. A record that leaves it as it was takes no time.
  /** @param {ab.Stop} stop @param {string} content */
  playNext(stop, content) {
    window.clearTimeout(this.timer);
    if (!this.isPlaying) return;
    let interval = content === this.played ? 0 : PLAY_INTERVAL;
    if (stop.is_fence) interval = FENCE_INTERVAL;
    this.played = content;
    this.timer = window.setTimeout(() => this.moveTo(this.record + 1), interval);
  }
}
