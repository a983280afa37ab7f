// The crash laboratory: a goal, one button with its choices below it, both processes side by side, and the run's
// timeline as a nested widget. `agentbook/notebook/laboratory.py` sends the messages.

import { bdi, make, viewName } from "./dom.js";
import { rendering } from "./shell.js";

const HOW = { crash: "crash (SIGKILL)", stall: "stall (SIGSTOP)" };
const BEGIN = { crash: "Run and crash", stall: "Run and stall" };
const NEXT = { take_over: "Take over in another process", wake: "Wake the first process" };

class Laboratory {
  constructor(model, el) {
    this.model = model;
    this.id = viewName();
    this.requests = 0;
    this.failpoint = "inside_tool";
    this.status = make("span", { role: "status" }, "Loading…");
    this.form = make("form", { class: "ab-form", hidden: true });
    this.pair = make("div", { class: "ab-pair", hidden: true });
    this.next = make("div", { class: "ab-next" });
    this.error = make("div", { class: "ab-wrong", role: "alert" });
    this.goal = make("p", { class: "ab-goal" });
    this.verdict = make("div", { class: "ab-verdict", "aria-live": "polite", hidden: true });
    this.below = make("div", { class: "ab-inside" });
    const top = make("div", { class: "ab-head" }, make("b", {}, "crash laboratory"), this.status);
    const parts = [top, this.form, this.error, this.pair, this.next, this.verdict, this.below];
    this.root = make("div", { class: "agentbook-run ab-crashlab", role: "group", "aria-label": "crash laboratory" }, ...parts);
    this.root.addEventListener("keydown", (event) => {
      // Keep keystrokes from the notebook, whose shortcuts delete cells.
      if (!event.ctrlKey && !event.metaKey && !event.altKey) event.stopPropagation();
    });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.begin();
    });
    el.append(this.root);
    this.receive = (message) => this.on(message);
    model.on("msg:custom", this.receive);
    this.ask("snapshot");
  }

  close() {
    this.model.off("msg:custom", this.receive);
    this.view?.remove();
    this.root.remove();
  }

  ask(type, more = {}) {
    this.error.textContent = "";
    this.model.send({ type, id: `${this.id}.${(this.requests += 1)}`, ...more });
  }

  on(message) {
    if (message.id !== undefined && !String(message.id).startsWith(`${this.id}.`)) return;
    if (message.type === "snapshot") this.fill(message);
    else if (message.type === "state") this.show(message);
    else if (message.type === "error") this.fail(message.message);
  }

  fail(text) {
    this.error.textContent = `✗ ${text}`;
    this.start.disabled = false;
  }

  fill({ agents, failpoints, declarations }) {
    this.agents = agents;
    this.agent = this.choice("agent", agents.map(({ name }) => [name, name]), () => this.tools());
    this.tool = this.choice("tool", []);
    this.declaration = this.choice("refund is declared", Object.entries(declarations));
    const refunds = [["", "no prediction"], ["0", "no refund"], ["1", "one refund"], ["2", "two refunds"]];
    this.prediction = this.choice("I predict", refunds);
    this.text = make("input", { class: "ab-field", type: "text", value: "refund my order", "aria-label": "message" });
    this.caution = make("b");
    this.meaning = make("p", { class: "ab-meaning" });
    const point = ({ name, meaning }) => {
      const input = make("input", { type: "radio", name: `${this.id}-failpoint`, value: name, checked: name === this.failpoint });
      input.addEventListener("change", () => this.pick(name, meaning));
      return make("label", { title: meaning }, input, make("span", {}, name.replace("_", " ")));
    };
    const track = make("fieldset", { class: "ab-track" }, make("legend", {}, "failpoint"), ...failpoints.map(point));
    const ways = Object.entries(HOW).map(([name, word]) =>
      make("label", {}, make("input", { type: "radio", name: `${this.id}-how`, value: name, checked: name === "crash" }), ` ${word}`),
    );
    this.start = make("button", { class: "ab-main", type: "submit" }, BEGIN.crash);
    for (const way of ways) way.addEventListener("change", ({ target }) => (this.start.textContent = BEGIN[target.value]));
    const line = (...children) => make("div", { class: "ab-line" }, ...children);
    this.form.replaceChildren(
      this.goal,
      line(this.start, this.meaning, this.caution),
      make(
        "div", { class: "ab-choices" },
        line(this.prediction.parentNode, this.declaration.parentNode, make("span", {}, ...ways)),
        track,
        line(this.tool.parentNode, this.agent.parentNode, make("label", { class: "ab-grow" }, "message ", this.text)),
      ),
    );
    this.form.hidden = false;
    this.tools();
    const { name, meaning } = failpoints.find((one) => one.name === this.failpoint);
    this.pick(name, meaning);
  }

  choice(label, options, changed) {
    const select = make("select", {}, ...options.map(([value, word]) => make("option", { value }, word)));
    if (changed) select.addEventListener("change", changed);
    make("label", {}, `${label} `, select);
    return select;
  }

  tools() {
    const { tools, own } = this.agents.find(({ name }) => name === this.agent.value);
    const options = [["", "any"], ...tools.map((name) => [name, name])];
    this.tool.replaceChildren(...options.map(([value, word]) => make("option", { value }, word)));
    this.tool.value = tools.at(-1) ?? "";
    this.caution.textContent = own ? "This starts a new run of your own agent and really executes its tools." : "";
    // Only the example has a bank that counts its refunds.
    for (const part of [this.goal, this.declaration.parentNode, this.prediction.parentNode]) part.hidden = Boolean(own);
  }

  pick(name, meaning) {
    this.failpoint = name;
    this.meaning.textContent = `The process fails when ${meaning.replace(", ", " and ")}.`;
    this.tool.parentNode.hidden = !/tool|intent|result/.test(name);
  }

  begin() {
    const how = this.form.querySelector(`[name="${this.id}-how"]:checked`).value;
    const tool = this.tool.parentNode.hidden ? "" : this.tool.value;
    this.start.disabled = true;
    this.status.textContent = "Starting a process…";
    const example = { declaration: this.declaration.value, prediction: this.prediction.value ? Number(this.prediction.value) : null };
    this.ask("begin", { agent: this.agent.value, text: this.text.value, failpoint: this.failpoint, tool, how, ...example });
  }

  show({ experiment, timeline }) {
    const { first, second, headline, can, goal = "", verdict = "" } = experiment;
    this.goal.textContent = goal;
    this.verdict.textContent = verdict;
    this.verdict.hidden = !verdict;
    this.status.textContent = headline;
    if (this.start) this.start.disabled = false;
    this.pair.hidden = !first;
    const box = ({ name, state, description }) => make("div", { class: `ab-process ab-is-${state}` }, make("b", {}, bdi(name)), description);
    const absent = { name: "another process", state: "none", description: "has not taken over yet" };
    if (first) this.pair.replaceChildren(box(first), box(second ?? absent));
    this.next.replaceChildren(
      ...can.map((what) => make("button", { class: "ab-main", type: "button", onclick: () => this.press(what) }, NEXT[what])),
    );
    if (timeline !== this.timeline) this.embed(timeline);
  }

  press(what) {
    for (const button of this.next.children) button.disabled = true;
    this.ask(what);
  }

  async embed(timeline) {
    this.timeline = timeline;
    this.view?.remove();
    this.view = undefined;
    this.below.replaceChildren();
    if (!timeline) return;
    try {
      const manager = this.model.widget_manager;
      const view = await manager.create_view(await manager.get_model(timeline));
      if (this.timeline !== timeline) return void view.remove();
      this.view = view;
      this.below.replaceChildren(view.el);
    } catch (error) {
      this.below.replaceChildren(`Cannot show the timeline here. Run %timeline in a cell. (${error})`);
    }
  }
}

export default { render: rendering(Laboratory) };
