// The card of an exported run, which has no book and never changes. `agentbook/views/read_only_card.py` answers it.

import { Card } from "./card.js";
import { rendering } from "./shell.js";

export class ReadOnlyCard extends Card {
  /** @param {ab.Model<ab.CardMessage>} model @param {HTMLElement} el */
  constructor(model, el) {
    super(model, el);
    this.root.classList.add("ab-read-only");
  }
}

export default { render: rendering(ReadOnlyCard) };
