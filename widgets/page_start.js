// The page's form that starts a run.

import { isEnter, make, unsent } from "./dom.js";
import { request } from "./page_client.js";

const random = () =>
  [...crypto.getRandomValues(new Uint8Array(5))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

// Truncate between words: a partial secret would not be recognized, and so would not be redacted.
const titleOf = (text) => text.trim().match(/^.{1,100}(?!\S)/u)?.[0];

export class StartForm {
  /** @param {(run: string) => void} started */
  constructor(started) {
    this.started = started;
    this.agent = make("select", { "aria-label": "agent or workflow" });
    this.input = make("textarea", { rows: 1, "aria-label": "run input" }, unsent().get("start"));
    this.conversation = make("input", { type: "checkbox" });
    const title = "After an answer the run waits for your next message.";
    this.option = make("label", { title }, this.conversation, " as a conversation");
    this.form = make("form", { hidden: true }, this.agent, this.input, this.option, make("button", {}, "Start"));
    this.error = make("p", { role: "alert" });
    this.none = make(
      "p",
      { hidden: true },
      "This server has no agents. Restart it with the file that defines them: ",
      make("code", {}, "agentbook serve app.py"),
    );
    this.root = make(
      "section",
      { class: "page-panel" },
      make("h2", {}, "Start a run"),
      this.form,
      this.error,
      this.none,
    );
    this.form.addEventListener("input", () => {
      this.run = undefined;
      unsent().set("start", this.input.value);
      this.describe();
    });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.start();
    });
    this.input.addEventListener("keydown", (event) => {
      if (!isEnter(event) || event.shiftKey) return;
      event.preventDefault();
      this.form.requestSubmit();
    });
  }

  // Called on every connection, because a restarted server may have different agents.
  /** @param {ab.Caller["agents"]} agents */
  offer(agents) {
    this.agents = agents;
    const chosen = this.agent.value;
    this.agent.replaceChildren(
      ...Object.keys(agents).map((name) => make("option", { selected: name === chosen }, name)),
    );
    this.form.hidden = this.agent.length === 0;
    this.none.hidden = !this.form.hidden;
    this.describe();
  }

  describe() {
    this.talks = this.agents[this.agent.value] === "agent";
    this.input.placeholder = this.talks ? "What should it do?" : "Input: JSON or plain text";
    this.input.required = this.talks;
    this.option.hidden = !this.talks;
  }

  // Keep the run id until the form changes, so that a double click or a retry starts only one run.
  async start() {
    const run = (this.run ??= `${this.agent.value.slice(0, 40)}-${random()}`);
    const ofAgent = this.talks && { conversation: this.conversation.checked, title: titleOf(this.input.value) };
    const fields = { run_id: run, agent: this.agent.value, input: this.input.value || null, typed: !this.talks };
    this.error.textContent = "";
    try {
      await request("runs", JSON.stringify({ ...fields, ...ofAgent }));
      unsent().delete("start");
      if (this.root.isConnected) this.started(run);
    } catch (problem) {
      const { message, final } = /** @type {import("./page_client.js").Problem} */ (problem);
      this.error.textContent = `✗ ${message}${final ? "" : " Press Start again: the run is not started twice."}`;
    }
  }
}
