// A card's tries and forks: the switch between them, the line on why a try ran, the comparison of two, and the effects
// of other tries. `agentbook/views/tries.py` describes a frame's `tries`.

import { bdi, inert, make } from "./dom.js";
import { ReviewButtons } from "./review.js";

const OTHER_EFFECTS = "Only other tries made these calls. Nothing was undone.";
const DISMISS = "Removes the call from this list. New calls then no longer need an approval because of it.";
const UPDATE = "Starts a try in which every read runs again, even a cached one. Effects are not repeated.";

export class Tries {
  // `root` belongs in the card's header, `bar` and `comparison` below that, `effects` below the conversation,
  // and `menuItem` in the footer's menu.
  /** @param {ab.Send} send @param {ab.ShowError} showError */
  constructor(send, showError) {
    /** @type {ab.Send} */
    this.send = (message, done) => {
      send(message, (error, reply) => {
        showError(error);
        done?.(error, reply);
      });
    };
    this.previous = this.step("Previous try", "‹", "previous");
    this.next = this.step("Next try", "›", "next");
    this.position = make("span", { "aria-live": "polite" });
    this.root = make("span", { class: "ab-tries", hidden: true }, this.previous, this.position, this.next);

    const onclick = () => this.showComparison(this.comparison.hidden);
    this.compare = make("button", { type: "button", "aria-expanded": "false", onclick }, "Compare");
    const region = { class: "ab-compared", role: "group", "aria-label": "Comparison", hidden: true };
    this.comparison = make("div", region);
    this.newest = this.link("Show the newest", "show_newest");
    this.fork = this.link("Show the fork", "show_fork");
    this.back = this.link("Back to the original", "show_original");
    this.update = this.link("Update", "update");
    Object.assign(this.update, { className: "ab-update", title: UPDATE });
    this.review = new ReviewButtons(this.send, "Keep this answer");
    this.notice = make("div", { role: "status" });
    this.bar = make(
      "div",
      { class: "ab-bar ab-news", hidden: true },
      this.notice,
      this.review.root,
      this.update,
      this.newest,
      this.fork,
      this.back,
      this.compare,
    );
    this.menuItem = make("span", { hidden: true });
    this.effects = make("div", {
      class: "ab-other-effects",
      role: "group",
      "aria-label": "Calls of other tries",
      hidden: true,
    });
  }

  /** @param {string} label @param {string} sign @param {"previous" | "next"} side */
  step(label, sign, side) {
    const onclick = () => this.tries[side] && this.send({ type: "show_try", run: this.tries[side] });
    return make("button", { type: "button", class: "ab-step", "aria-label": label, title: label, onclick }, sign);
  }

  link(label, type) {
    const onclick = (event) => {
      // After the first click of a double click, another button may be under the pointer.
      if (event.detail > 1) return;
      this.showComparison(false);
      this.send({ type });
    };
    return make("button", { type: "button", onclick }, label);
  }

  showComparison(isShown) {
    this.comparison.hidden = !isShown;
    this.compare.setAttribute("aria-expanded", isShown);
    if (!isShown) return;
    const done = (error, reply) => {
      if (this.awaited !== done) return;
      this.comparison.replaceChildren(...inert(error ? "" : reply.comparison));
      if (this.menuItem.matches(":focus-within")) this.comparison.scrollIntoView?.({ block: "start" });
    };
    this.awaited = done;
    this.send({ type: "compare" }, done);
  }

  // `before` is the previous frame of the same run. Write only what differs: a screen reader announces every write.
  /** @param {ab.Frame} frame @param {Partial<ab.Frame>} before */
  show(frame, before) {
    const differs = (read) => !before.title || JSON.stringify(read(frame)) !== JSON.stringify(read(before));
    const { lead, news, original, fork, tries, reads } = frame;
    this.tries = tries;
    this.root.hidden = !tries;
    if (tries && differs((each) => each.tries)) this.showPosition(tries);
    if (differs((each) => [each.lead, each.news, each.reads, each.tries?.html, each.left_out])) {
      this.notice.replaceChildren(
        make("b", {}, lead),
        ` ${news} `,
        ...inert(`${reads?.html ?? ""} ${tries?.html ?? ""}`),
      );
      if (frame.left_out) this.notice.append(make("div", { class: "ab-left-out" }, frame.left_out));
    }
    if (differs((each) => [each.tries?.effects, each.tries?.more_effects])) this.showEffects(tries);
    this.compare.textContent = tries?.compare ?? "Compare";
    this.compare.hidden = !original && !tries?.compare;
    // Only the card at which a try starts has the button above its work.
    const place = tries && !tries.is_start && !tries.is_outdated ? this.menuItem : this.bar;
    if (this.compare.parentNode !== place) place.append(this.compare);
    this.menuItem.hidden = place !== this.menuItem;
    this.newest.hidden = !tries?.is_outdated;
    this.update.hidden = !frame.update;
    this.review.show(frame.question);
    this.fork.hidden = !fork;
    this.back.hidden = !original;
    this.bar.classList.toggle("ab-why", !lead && !news && !frame.question);
    this.bar.hidden = !this.notice.textContent.trim() && !this.bar.querySelector("button:not([hidden])");
    if (differs((each) => [each.state, each.ended]))
      this.showComparison(!this.comparison.hidden && !this.compare.hidden);
  }

  /** @param {ab.TryNote} tries */
  showPosition({ number, count, previous, next }) {
    const position = `try ${number} of ${count}`;
    if (this.position.textContent !== position) this.position.textContent = position;
    // Not `disabled`, which would take the focus away.
    this.previous.setAttribute("aria-disabled", !previous);
    this.next.setAttribute("aria-disabled", !next);
  }

  /** @param {ab.TryNote | null} tries */
  showEffects(tries) {
    const rows = (tries?.effects ?? []).map(({ source, call, where }) => {
      // The next row moves under the pointer, and must not get the second click of a double click.
      const onclick = (event) => event.detail > 1 || this.send({ type: "dismiss", source });
      const dismiss = make("button", { type: "button", class: "ab-dismiss", title: DISMISS, onclick }, "Dismiss");
      return make("div", { class: "ab-effect" }, make("span", {}, `${where} `, make("code", {}, bdi(call))), dismiss);
    });
    const more = tries?.more_effects ? `and ${tries.more_effects} more` : "";
    this.effects.replaceChildren(...(rows.length > 0 ? [OTHER_EFFECTS, ...rows, more] : []));
    this.effects.hidden = rows.length === 0;
  }
}
